//! The workloads that the command line can name: single request kinds, and presets that imitate
//! well-known applications and benchmarks.

use clap::ValueEnum;

/// What to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WorkloadName {
    /// Write single keys
    Put,
    /// Read a key, or --range-keys consecutive ones (first fill --keep)
    Range,
    /// Compare-and-swap: write a key if unchanged since this client last saw it, otherwise read it
    TxnCas,
    /// Delete single keys (first fill, and both with --keep)
    Delete,
    /// Renew leases, one per client
    LeaseKeepalive,
    /// A mix of the above, in the proportions of --mix
    Mix,
    /// Write each of --keys once, then state the memory that cored needs for such keys
    Fill,
    /// Write while --watchers watch all keys (a single one unless --keys is given)
    Watch,
    /// Preset: 5,000 Kubernetes nodes each renew their lease every ten seconds
    K8sNodes,
    /// Preset: the store of 100,000 Kubernetes nodes, with ten objects (--keys) per node. It
    /// writes several GB, and needs --compact-interval to stay at that size
    K8sCluster,
    /// Preset: 1,000 watchers of a configuration that changes 20 times per second
    ConfigWatch,
    /// Preset: 100 clients take and release 1,000 locks and renew their leases
    Locks,
    /// Preset YCSB A: half reads, half writes (first fill --val-size 1000, and both with --keep)
    YcsbA,
    /// Preset YCSB B: 95 % reads, 5 % writes
    YcsbB,
    /// Preset YCSB C: only reads
    YcsbC,
    /// Preset YCSB D: 95 % reads, mostly of recent keys, 5 % writes
    YcsbD,
    /// Preset YCSB E: 95 % ranges of 50 keys, 5 % writes
    YcsbE,
    /// Preset YCSB F: half reads, half read-modify-writes
    YcsbF,
}

impl WorkloadName {
    /// YCSB's workloads run on a filled store, even those that write.
    pub fn is_ycsb(self) -> bool {
        use WorkloadName::{YcsbA, YcsbB, YcsbC, YcsbD, YcsbE, YcsbF};
        matches!(self, YcsbA | YcsbB | YcsbC | YcsbD | YcsbE | YcsbF)
    }

    /// The workload and flags that a preset expands to.
    pub fn preset(self) -> Option<(WorkloadName, String)> {
        let ycsb = |flags: &str| {
            (WorkloadName::Mix, format!("--key-space zipf --val-size 1000 --clients 32 {flags}"))
        };
        Some(match self {
            // During the warm-up, each client creates its key or learns the key's revision.
            WorkloadName::K8sNodes => (
                WorkloadName::Mix,
                "--mix txn-cas=95,range=5 --rate 500 --clients 5000 --keys 5000 --key-space own \
                 --val-size 500 --warmup 10s --duration 30s"
                    .to_owned(),
            ),
            // The warm-up puts the second compaction into the window.
            WorkloadName::K8sCluster => (
                WorkloadName::K8sCluster,
                "--keys 1000000 --val-size 2048 --watchers 3 --warmup 30s --duration 15m"
                    .to_owned(),
            ),
            WorkloadName::ConfigWatch => (
                WorkloadName::Watch,
                "--rate 20 --watchers 1000 --streams 100 --keys 100 --val-size 1024".to_owned(),
            ),
            WorkloadName::Locks => (
                WorkloadName::Mix,
                "--mix txn-cas=40,delete=40,lease-keepalive=20 --clients 100 --keys 1000 \
                 --val-size 32"
                    .to_owned(),
            ),
            WorkloadName::YcsbA => ycsb("--mix range=50,put=50"),
            WorkloadName::YcsbB => ycsb("--mix range=95,put=5"),
            WorkloadName::YcsbC => ycsb("--mix range=100"),
            WorkloadName::YcsbD => ycsb("--mix range=95,put=5 --key-space latest"),
            WorkloadName::YcsbE => ycsb("--mix range=95,put=5 --range-keys 50"),
            // A read-modify-write is a read plus a write, so two of three requests are reads.
            WorkloadName::YcsbF => ycsb("--mix range=66.7,put=33.3"),
            WorkloadName::Put
            | WorkloadName::Range
            | WorkloadName::TxnCas
            | WorkloadName::Delete
            | WorkloadName::LeaseKeepalive
            | WorkloadName::Mix
            | WorkloadName::Fill
            | WorkloadName::Watch => return None,
        })
    }
}
