//! The table of all conditions. It also generates `docs/operations/conditions.md`.

/// What a condition means for clients, from the worst to the mildest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// Writes and linearizable reads through this member fail.
    RequestsFail,
    WritesFail,
    /// Most requests work, but the member needs an operator now.
    Impaired,
    /// Something is slow, or will fail unless an operator acts.
    Warning,
}

impl Impact {
    pub fn severity(self) -> &'static str {
        match self {
            Impact::RequestsFail | Impact::WritesFail => "critical",
            Impact::Impaired => "error",
            Impact::Warning => "warning",
        }
    }

    pub fn fails_writes(self) -> bool {
        self <= Impact::WritesFail
    }

    pub fn fails_reads(self) -> bool {
        self == Impact::RequestsFail
    }
}

macro_rules! kinds {
    ($($kind:ident $name:literal $impact:ident {
        set: $summary:literal, cleared: $cleared:literal, next: $next:literal, page: $page:literal
    })*) => {
        /// A kind of condition. Of two with the same severity, the earlier is more likely the cause.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind { $(#[doc = $summary] $kind),* }

        impl Kind {
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// Its name in metrics, logs and JSON. Names never change.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name),* }
            }

            pub fn impact(self) -> Impact {
                match self { $(Kind::$kind => Impact::$impact),* }
            }

            /// The log message when it is set, and its text in `Status`.
            pub fn summary(self) -> &'static str {
                match self { $(Kind::$kind => $summary),* }
            }

            /// The log message when it is cleared.
            pub fn cleared(self) -> &'static str {
                match self { $(Kind::$kind => $cleared),* }
            }

            /// What an operator should do, in whole sentences.
            pub fn next_step(self) -> &'static str {
                match self { $(Kind::$kind => $next),* }
            }

            /// The page with the details, relative to `docs/operations`.
            #[cfg(test)]
            fn page(self) -> &'static str {
                match self { $(Kind::$kind => $page),* }
            }
        }
    };
}

kinds! {
    Fenced "fenced" WritesFail {
        set: "this cluster is fenced", cleared: "this cluster is no longer fenced",
        next: "Move the clients to the cluster that took over. If none did, run `coredctl alarm disarm`.",
        page: "../migration.md#take-over"
    }
    CorruptAlarm "corrupt_alarm" WritesFail {
        set: "the CORRUPT alarm rejects writes", cleared: "the CORRUPT alarm is gone",
        next: "Find out which member has the right data, replace the others, then run `coredctl alarm disarm`.",
        page: "corruption.md"
    }
    NoSpace "no_space" WritesFail {
        set: "the NOSPACE alarm rejects writes", cleared: "the NOSPACE alarm is gone",
        next: "Delete keys and compact, or add room. If it was the quota, then run `coredctl alarm disarm`.",
        page: "disk.md#quota-and-compaction"
    }
    DiskStalled "disk_stalled" RequestsFail {
        set: "the disk has stalled", cleared: "the disk has recovered",
        next: "Check the kernel log and the volume. Restart the member if it does not recover.",
        page: "disk.md#slow-and-stalled-disks"
    }
    CoreStalled "core_stalled" RequestsFail {
        set: "a core has stalled", cleared: "the core runs again",
        next: "Check the member's limit on CPU time, and for swapping. Restart it if it does not recover.",
        page: "disk.md#slow-and-stalled-disks"
    }
    SourceLost "source_lost" RequestsFail {
        set: "the source of this standby is lost", cleared: "the source is no longer lost",
        next: "Run `coredctl follow status`. If the source will not return, save a snapshot here and restore it, which discards the writes that had not arrived.",
        page: "../migration.md#if-the-source-is-lost"
    }
    SourceRejectsWrites "source_rejects_writes" WritesFail {
        set: "the source of this standby rejects writes", cleared: "the source no longer rejects writes",
        next: "Run `coredctl alarm list` at the source. If another cluster took over, move the clients there.",
        page: "../migration.md#take-over"
    }
    Starting "starting" RequestsFail {
        set: "this member is starting", cleared: "this member has started",
        next: "Wait. If it makes no progress, its log says what it is waiting for.",
        page: "troubleshooting.md"
    }
    NoLeader "no_leader" RequestsFail {
        set: "no leader", cleared: "there is a leader again",
        next: "Start the missing members, or repair the network between them.",
        page: "cluster.md#failure-modes"
    }
    CatchingUp "catching_up" RequestsFail {
        set: "this member is catching up", cleared: "this member is no longer catching up",
        next: "Wait. It serves again when it has the leader's data.",
        page: "cluster.md"
    }
    NotFollowing "not_following" RequestsFail {
        set: "this member does not follow the log", cleared: "this member follows the log again",
        next: "Look for a lack of memory, a slow disk or a slow link on this member. Meanwhile it tells clients that it has no leader.",
        page: "cluster.md#failure-modes"
    }
    CommitsStalled "commits_stalled" WritesFail {
        set: "writes are not being committed", cleared: "writes are being committed again",
        next: "Look for a slow disk or link in the conditions of all members.",
        page: "troubleshooting.md#slow-requests"
    }
    CorruptData "corrupt_data" Impaired {
        set: "found a corrupt checkpoint", cleared: "repaired the checkpoint",
        next: "A cluster member repairs itself from another; check its disk. Restore a backup if it is the only member.",
        page: "corruption.md"
    }
    DiskFull "disk_full" Impaired {
        set: "the disk of this member is full", cleared: "the disk has space again",
        next: "Free a few hundred MiB, or grow the file system. The member exits when its reserve is used up.",
        page: "disk.md#full-disk"
    }
    MemoryFull "memory_full" Impaired {
        set: "the memory of this member is full", cleared: "the memory has room again",
        next: "Delete keys and compact, or raise the memory limit.",
        page: "disk.md#when-the-data-does-not-fit"
    }
    CheckpointsFail "checkpoints_fail" Impaired {
        set: "cannot create a checkpoint", cleared: "checkpoints succeed again",
        next: "Make the data directory writable. Until then backups fail, and the logs and the memory grow.",
        page: "disk.md"
    }
    DiskReadsFail "disk_reads_fail" Impaired {
        set: "cannot read a value", cleared: "reads from the disk no longer fail",
        next: "Check the kernel log and the volume, and replace the member if its disk is failing.",
        page: "corruption.md"
    }
    AuditLogFails "audit_log_fails" Impaired {
        set: "cannot write to the audit log", cleared: "writes to the audit log no longer fail",
        next: "Free space for the file that `--audit-log` names.",
        page: "../security.md#audit-log"
    }
    CertificateExpired "certificate_expired" Impaired {
        set: "a certificate has expired, or is not valid yet", cleared: "the certificate is valid again",
        next: "Replace the file. The member reloads it.",
        page: "../security.md"
    }
    StandbyDiverged "standby_diverged" Impaired {
        set: "this standby has diverged", cleared: "this standby no longer diverges",
        next: "Save a snapshot here if the source has lost data. Then start a new migration.",
        page: "../migration.md#states"
    }
    StandbyBehind "standby_behind" Impaired {
        set: "this standby is behind its source", cleared: "this standby is no longer behind",
        next: "Run `coredctl follow status`.",
        page: "../migration.md#states"
    }
    UnknownAlarm "unknown_alarm" Impaired {
        set: "an alarm of an unknown type is raised", cleared: "the unknown alarm is gone",
        next: "Find the client that raised it, and run `coredctl alarm disarm`.",
        page: "troubleshooting.md"
    }
    SecondCluster "second_cluster" Warning {
        set: "another cluster has this one's name", cleared: "no other cluster with this name connects",
        next: "Decide which data to keep, stop the members of the other, and add them again with empty data directories.",
        page: "cluster.md#recover-from-quorum-loss"
    }
    PeerRejected "peer_rejected" Warning {
        set: "a connection between members is rejected", cleared: "the connection is no longer rejected",
        next: "The network works. Compare the certificates, authorities, peer URLs and releases of both members.",
        page: "troubleshooting.md#members-cannot-connect"
    }
    SourceHandshakeFails "source_handshake_fails" Warning {
        set: "new TLS connections to the source fail", cleared: "new TLS connections to the source no longer fail",
        next: "Compare `--follow-cacert` and `--follow-cert` with the source's certificate and CAs. Only the open connections still work.",
        page: "../migration.md#copy-and-replicate"
    }
    AccessUnrestricted "access_unrestricted" Warning {
        set: "a certificate check can be bypassed", cleared: "the certificate check can no longer be bypassed",
        next: "Complete the switch of the peer URLs to `https://`. On a standby, trust only the CAs that the source trusts.",
        page: "../security.md#peer-tls"
    }
    CertificateUnusable "certificate_unusable" Warning {
        set: "the certificate files are unusable", cleared: "the certificates are usable again",
        next: "Correct the files. The member uses the old ones meanwhile, but could not restart.",
        page: "../security.md"
    }
    CertificateExpires "certificate_expires" Warning {
        set: "a certificate expires soon", cleared: "the certificate is no longer about to expire",
        next: "Replace the file. The member reloads it.",
        page: "../security.md"
    }
    DiskSlow "disk_slow" Warning {
        set: "the disk is slow", cleared: "the disk is no longer slow",
        next: "If the volume limits its operations, set or lower `--disk-iops`. Otherwise find out what else uses the disk, or move the WAL with `--wal-dir`.",
        page: "disk.md#slow-and-stalled-disks"
    }
    DiskNearlyFull "disk_nearly_full" Warning {
        set: "the disk is nearly full", cleared: "the disk is no longer nearly full",
        next: "Compact, remove other files, or grow the file system.",
        page: "disk.md#full-disk"
    }
    MemoryShort "memory_short" Warning {
        set: "memory is short", cleared: "memory is no longer short",
        next: "Raise the memory limit, or stop other processes that use it. Meanwhile this member closes its largest clients, and falls behind.",
        page: "disk.md#when-memory-is-short"
    }
    IndexNearlyFull "index_nearly_full" Warning {
        set: "the index is nearly full", cleared: "the index is no longer nearly full",
        next: "Compact, delete keys, or raise the memory limit.",
        page: "disk.md#sizing"
    }
    QuotaNearlyReached "quota_nearly_reached" Warning {
        set: "the quota is nearly reached", cleared: "the quota is no longer nearly reached",
        next: "Run `coredctl space` to see what holds the data. Delete and compact, or raise the quota.",
        page: "disk.md#quota-and-compaction"
    }
    FilesNearlyUsedUp "files_nearly_used_up" Warning {
        set: "the file descriptors are nearly used up", cleared: "there are enough file descriptors again",
        next: "Raise `LimitNOFILE=`, and look for clients that open too many connections.",
        page: "troubleshooting.md"
    }
    ClientLimitReached "client_limit_reached" Warning {
        set: "a client has reached a limit, and waits", cleared: "no client is at the limit any more",
        next: "Raise the limit that the cause names, or make the client do less at a time.",
        page: "limits.md#limits-at-which-clients-wait"
    }
    HashCheckSkipped "hash_check_skipped" Warning {
        set: "the members' data is not compared", cleared: "the comparison of the data is no longer skipped",
        next: "Compact less often, so that all members can hash their data between two compactions.",
        page: "corruption.md#consistency-checks"
    }
    ClockSkew "clock_skew" Warning {
        set: "the clocks of two members differ", cleared: "the clocks agree again",
        next: "Synchronize the clocks. Certificates, signed tokens and a standby's state depend on them.",
        page: "troubleshooting.md"
    }
    BackupOld "backup_old" Warning {
        set: "the archive lacks recent writes", cleared: "the archive is up to date",
        next: "Start `coredctl archive` if it has stopped. Otherwise read its log, and keep it running: it may hold those writes. If the archive is no longer wanted, run `coredctl archive give-up`.",
        page: "backup.md#continuous-archiving"
    }
    MemberUnreachable "member_unreachable" Warning {
        set: "a member is unreachable", cleared: "the member is no longer unreachable",
        next: "Check that member's process, and the network to its peer URL.",
        page: "cluster.md#failure-modes"
    }
    RosterPending "roster_pending" Warning {
        set: "the membership differs from the roster", cleared: "the membership no longer differs from the roster",
        next: "Start the members that it waits for, or correct the roster with `coredctl member apply`.",
        page: "membership.md#resize-a-cluster"
    }
    NoFaultTolerance "no_fault_tolerance" Warning {
        set: "the cluster cannot lose another member", cleared: "the cluster is no longer at its minimum size",
        next: "Bring the missing members back before you restart another one.",
        page: "cluster.md#failure-modes"
    }
}

impl Kind {
    /// For how long it holds before it is logged and reported, so that an ordinary start or election
    /// is not. Health checks and `Status` do not wait.
    pub(crate) fn grace_ms(self) -> u64 {
        match self {
            Kind::NoLeader | Kind::MemberUnreachable | Kind::NoFaultTolerance => 2000,
            Kind::Starting
            | Kind::CatchingUp
            | Kind::StandbyBehind
            | Kind::ClockSkew
            | Kind::RosterPending => 3000,
            _ => 0,
        }
    }

    /// Whether it usually follows from a fault that is elsewhere.
    pub(crate) fn is_symptom(self) -> bool {
        matches!(
            self,
            Kind::NoLeader
                | Kind::NotFollowing
                | Kind::CatchingUp
                | Kind::CommitsStalled
                | Kind::Starting
        )
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    #[test]
    fn the_table_is_ordered_by_severity() {
        assert!(Kind::ALL.is_sorted_by_key(|kind| kind.impact().max(Impact::WritesFail)));
    }

    #[test]
    fn the_documentation_has_all_conditions() {
        const BEGIN: &str = "<!-- written by the test the_documentation_has_all_conditions -->\n";
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/conditions.md");
        let text = std::fs::read_to_string(path).expect("the documentation");
        let (before, _) = text.split_once(BEGIN).expect("the beginning of the list");
        let mut expected = format!("{before}{BEGIN}");
        for kind in Kind::ALL {
            let impact = match kind.impact() {
                Impact::RequestsFail => "Critical, reads and writes fail",
                Impact::WritesFail => "Critical, writes fail",
                Impact::Impaired => "Error",
                Impact::Warning => "Warning",
            };
            let written = writeln!(
                expected,
                "\n## {}\n\n**{impact}:** {}. {} [Details]({})",
                kind.name(),
                kind.summary(),
                kind.next_step(),
                kind.page()
            );
            written.expect("a String grows");
        }
        if std::env::var_os("CORED_WRITE_DOCS").is_some() {
            return std::fs::write(path, expected).expect("written");
        }
        assert!(text == expected, "the list is out of date: run this test with CORED_WRITE_DOCS=1");
    }
}
