//! Command-line parsing and validation. Other modules assume that the arguments are valid.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use cored_client::Client;
use cored_client::flags::{ConnectionFlags, FlagError};
use cored_proto::sizes::MESSAGE_BYTES_MAX;

use crate::cheap::REQUEST_BYTES_MAX;
use crate::client::Target;
use crate::invocation::Invocation;
use crate::keyspace::{KeyDistribution, KeyNames, KeyPicker};
use crate::kubernetes::{ClusterPlan, RATE_PER_OBJECT};
use crate::run::Job;
use crate::schedule::Arrivals;
use crate::sweep::SAMPLES_PLANNED;
use crate::tag::TAG_BYTES;
use crate::usage::Usage;
use crate::watch::WatchPlan;
use crate::worker::{Pacing, Plan};
use crate::workload::{Kind, Mix, Settings, Tag};
use crate::workload_name::WorkloadName;

/// Load generator and benchmark for any etcd v3 endpoint.
///
/// A preset is a load with different defaults, which any flag can override.
///
/// A run writes under a new prefix, and removes its keys and leases when it exits, also after
/// Ctrl-C. The history of its writes counts against the server's quota until the next compaction,
/// so it stops once half of the free space is used up, if the server tells its quota.
///
/// Exit codes: 0 success; 1 the load could not run, needs a fill, or ran out of space, or keys may
/// be left; 2 invalid command line; 3 requests failed, timed out or did nothing, --rate was not
/// reached, or --sweep found no rate; 4 an acknowledged write was lost, changed or out of order, or
/// a watcher missed an event; 130 a signal stopped the load.
#[derive(Clone, Debug, Parser)]
#[command(name = "cored-loadgen", version, args_override_self = true)]
pub struct Args {
    /// What to send
    #[arg(value_enum, value_name = "LOAD")]
    pub workload: WorkloadName,

    /// Local addresses to connect from, such as 127.0.0.1,127.0.0.2; a server may treat each as a
    /// separate client
    #[arg(long, value_delimiter = ',')]
    pub sources: Vec<IpAddr>,

    /// Deadline that each unary call sends to the server, as Go's client does; 0s for none
    #[arg(long, value_parser = parse_duration, default_value = "30s")]
    pub call_timeout: Duration,

    /// Maximum number of requests in flight [default: 1; with --rate, enough for a latency of 100
    /// ms]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub clients: Option<u32>,

    /// HTTP/2 connections that the clients share, spread over the endpoints [default: 10, but at most one per client]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub conns: Option<u32>,

    /// Threads that send requests; each has its own connections
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub threads: u32,

    /// For puts, ranges and deletes in a closed loop: send no deadlines and decode no responses,
    /// which leaves the CPUs to a server on this machine
    #[arg(long, conflicts_with_all = ["rate", "sweep", "verify"])]
    pub cheap: bool,

    /// Open loop: requests per second, sent without waiting for earlier responses
    #[arg(long)]
    pub rate: Option<f64>,

    /// How the requests of an open loop are spaced
    #[arg(long, value_enum, default_value = "uniform")]
    pub arrivals: Arrivals,

    /// How long to measure: 10s, 500ms, 2m [default: 10s unless --requests is given]
    #[arg(long, value_parser = parse_duration)]
    pub duration: Option<Duration>,

    /// How many requests to measure
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_u64 << 62))]
    pub requests: Option<u64>,

    /// Time under load before measuring starts [default: 2s; 0s with --requests and for fill]
    #[arg(long, value_parser = parse_duration)]
    pub warmup: Option<Duration>,

    /// How long to wait for outstanding responses, and for the server when reading back or
    /// removing the keys
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    pub patience: Duration,

    /// Percentages for the mix load, such as put=60,range=40; txn-cas=100 also works for watch
    #[arg(long)]
    pub mix: Option<Mix>,

    /// Key size in bytes, including the prefix [default: the prefix and 8 digits]
    #[arg(long)]
    pub key_size: Option<usize>,

    /// Prefix of every key. Without --keep, a load that writes adds a random ID of 9 bytes to it
    #[arg(long, default_value = "cored-loadgen/")]
    pub key_prefix: String,

    /// Use the keys directly under --key-prefix, even if they exist, remove no keys or leases, and
    /// do not stop before the quota. A later run finds the keys if it has --keep too, or only reads
    #[arg(long)]
    pub keep: bool,

    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    pub val_size: usize,

    /// Number of keys [default: 100000; 1 for watch]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_u64 << 52))]
    pub keys: Option<u64>,

    /// How keys are chosen.
    // Given as `help`, since rustdoc would take the brackets for links.
    #[arg(
        long,
        default_value = "uniform",
        help = "How keys are chosen: uniform, zipf[:exponent], sequential, hot-prefix[:percent[:keys]], own (each client has one), latest (sequential writes, reads favour recent keys), queue[:first] (puts append keys after --keys, deletes remove the oldest)"
    )]
    pub key_space: KeyDistribution,

    /// Number of keys that a range covers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub range_keys: u64,

    /// Maximum number of keys that a range returns; 0 for all
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    pub limit: i64,

    /// Use serializable instead of linearizable reads
    #[arg(long)]
    pub serializable: bool,

    /// Read without values
    #[arg(long)]
    pub keys_only: bool,

    /// Read only the number of keys
    #[arg(long)]
    pub count_only: bool,

    /// Keys per transaction of a fill
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub fill_txn: u64,

    /// After a fill, state the memory limit that cored needs for this many such keys
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub plan_keys: u64,

    /// Lease TTL, in seconds or as a duration; raised if --rate is too low to renew the leases in time
    #[arg(long, default_value_t = 60, value_parser = cored_config::go::parse_ttl)]
    pub lease_ttl: i64,

    /// Number of watchers; they have their own connections (as many as --conns) and threads (as
    /// many as --threads). For k8s-cluster, the number of API servers
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub watchers: u32,

    /// Streams that the watchers share
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub streams: u32,

    /// Watchers also receive the previous version of each key
    #[arg(long)]
    pub prev_kv: bool,

    /// How often k8s-cluster compacts, and how much history it keeps; Kubernetes uses 5m. This
    /// discards the history of all keys in the cluster [default: never]
    #[arg(long, value_parser = parse_duration)]
    pub compact_interval: Option<Duration>,

    /// Seed for keys, values and random arrivals
    #[arg(long, default_value_t = 1)]
    pub seed: u64,

    /// Read back and check all acknowledged writes after the run
    #[arg(long)]
    pub verify: bool,

    /// Find the highest rate at which p99 stays below --slo: doubles from --rate (or 1000), then
    /// bisects to within 5 %. It fails if a run has fewer than 1,000 requests
    #[arg(long, conflicts_with_all = ["requests", "verify", "hlog"])]
    pub sweep: bool,

    /// The p99 response time limit for --sweep
    #[arg(long, value_parser = parse_duration, default_value = "10ms")]
    pub slo: Duration,

    /// PIDs of servers on this machine, to report their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    pub server_pid: Vec<u32>,

    /// Write the result to this file as JSON (- for standard output, without the table)
    #[arg(long)]
    pub json: Option<PathBuf>,

    /// Write the result to this file as a self-contained HTML page with charts
    #[arg(long)]
    pub html: Option<PathBuf>,

    /// Compare with an earlier result written by --json
    #[arg(long)]
    pub baseline: Option<PathBuf>,

    /// Write one histogram per second to this file
    #[arg(long)]
    pub hlog: Option<PathBuf>,

    /// Do not print progress
    #[arg(long)]
    pub quiet: bool,

    #[command(flatten, next_help_heading = "Connection (also as ETCDCTL_ENDPOINTS, …)")]
    pub connection: ConnectionFlags,

    /// The command line with passwords redacted.
    #[arg(skip)]
    pub command: String,

    /// Whether `workload` is the expansion of a YCSB preset.
    #[arg(skip)]
    is_ycsb: bool,

    #[arg(skip)]
    pub invocation: Arc<Invocation>,
}

impl Args {
    /// Parses a command line that starts with the binary name. As usual with clap, --help and
    /// --version are returned as errors.
    pub fn read(words: &[String]) -> Result<Args, clap::Error> {
        let mut args = Args::try_parse_from(words)?;
        if let Some((workload, flags)) = args.workload.preset() {
            // The last occurrence of a flag wins, so the user's flags go after the preset's.
            let own = words.iter().skip(1).map(String::as_str);
            let all = ["cored-loadgen"].into_iter().chain(flags.split_whitespace()).chain(own);
            let is_ycsb = args.workload.is_ycsb();
            args = Args { workload, is_ycsb, ..Args::try_parse_from(all)? };
        }
        args.command = shown(words);
        Ok(args)
    }

    /// The arguments for one --sweep step at this rate. Unless --duration is given, a step lasts
    /// long enough for 2,000 requests (between 5 s and two minutes). It also lasts at least 20
    /// times --slo, so that a server that is overloaded by 5 % falls behind by --slo.
    pub fn step(&self, rate_per_s: u64) -> Args {
        let rate_per_s = rate_per_s as f64;
        let enough_s =
            (SAMPLES_PLANNED / rate_per_s).clamp(5.0, 120.0).max(20.0 * self.slo.as_secs_f64());
        Args {
            rate: Some(rate_per_s),
            duration: self.duration.or(Some(Duration::from_secs_f64(enough_s))),
            ..self.clone()
        }
    }

    /// A client of the cluster that the flags and the environment name, for the calls that are not
    /// measured. The error is a message for the user.
    pub fn client(&self) -> Result<Client, String> {
        let no_password =
            || Err(FlagError::Invalid("--user needs a password: name:password".into()));
        let mut settings = self.connection.settings(no_password).map_err(|it| it.to_string())?;
        let timeout = self.patience.max(Duration::from_secs(1));
        settings.dial_timeout = timeout;
        settings.command_timeout = timeout;
        settings.keepalive = (timeout, timeout);
        settings.fails_if_closed = true;
        settings.send_bytes_max = MESSAGE_BYTES_MAX;
        settings.receive_bytes_max = MESSAGE_BYTES_MAX;
        Ok(Client::new(settings))
    }

    /// Builds the job for the cluster of `client`, or returns a user-facing message if the arguments
    /// conflict.
    pub fn job(&self, client: &Client) -> Result<Job, String> {
        self.check()?;
        let settings = Arc::new(self.settings()?);
        let is_fill = self.workload == WorkloadName::Fill;
        let ends_by_count = is_fill || self.requests.is_some();
        let default_duration = (!ends_by_count).then_some(Duration::from_secs(10));
        let default_warmup = Duration::from_secs(if ends_by_count { 0 } else { 2 });
        let cluster = if self.workload == WorkloadName::K8sCluster {
            Some(ClusterPlan {
                api_servers: self.watchers,
                compact_interval: self.compact_interval,
            })
        } else {
            None
        };
        let rate = self.rate.or(cluster.map(|_| self.keys() as f64 * RATE_PER_OBJECT));
        let clients = self.clients.unwrap_or_else(|| clients_for(rate));
        let conns = match cluster {
            // One for each of three resources.
            Some(cluster) => 3 * cluster.api_servers,
            None => self.conns.unwrap_or(10).min(clients),
        };
        let plan = Plan {
            target: Arc::new(self.target(client)?),
            conns,
            clients,
            threads: self.threads.min(conns),
            pacing: match rate {
                Some(rate_per_s) => Pacing::Open { rate_per_s, arrivals: self.arrivals },
                None => Pacing::Closed,
            },
            warmup: self.warmup.unwrap_or(default_warmup),
            duration: self.duration.or(default_duration),
            requests: self.requests,
            timeout: self.patience,
            seed: self.seed,
            verify: self.verify,
            is_cheap: self.cheap,
            lease_ttl_s: self.lease_ttl.max(lease_ttl_for(self.rate, clients, &settings.mix)),
            needs_fill: self.needs_fill(&settings.mix),
            settings,
            prefix: self.prefix(),
            invocation: Arc::clone(&self.invocation),
        };
        let watch =
            (self.workload == WorkloadName::Watch).then(|| Arc::new(self.watch_plan(&plan)));
        let server_pids = self.server_pid.clone();
        Ok(Job { plan: Arc::new(plan), watch, cluster, server_pids, plan_keys: self.plan_keys })
    }

    /// An ordinary mix that writes may create its keys during the warm-up, so it is judged by its
    /// responses. `--cheap` does not decode those.
    fn needs_fill(&self, mix: &Mix) -> bool {
        let is_queue = matches!(self.key_space, KeyDistribution::Queue { .. });
        (mix.has(Kind::Range) || mix.has(Kind::Delete))
            && (!mix.creates_keys() || self.is_ycsb || is_queue || self.cheap)
    }

    fn keys(&self) -> u64 {
        self.keys.unwrap_or(if self.workload == WorkloadName::Watch { 1 } else { 100_000 })
    }

    /// The prefix that belongs to this invocation alone, and whose keys it removes. There is none
    /// with --keep, or for a load that only reads.
    pub fn own_prefix(&self) -> Option<String> {
        if self.keep || !self.writes() {
            return None;
        }
        Some(format!("{}{:08x}/", self.key_prefix, self.invocation.id))
    }

    fn prefix(&self) -> String {
        self.own_prefix().unwrap_or_else(|| self.key_prefix.clone())
    }

    fn names(&self) -> Result<KeyNames, String> {
        let prefix = self.prefix();
        let digits = self.keys().to_string().len().max(8);
        KeyNames::new(&prefix, self.key_size.unwrap_or(prefix.len() + digits), self.keys())
    }

    /// Whether the load puts or deletes keys.
    fn writes(&self) -> bool {
        match (self.workload, &self.mix) {
            (WorkloadName::Range | WorkloadName::LeaseKeepalive, _) => false,
            (WorkloadName::Mix, Some(mix)) => {
                mix.kinds().any(|kind| !matches!(kind, Kind::Range | Kind::LeaseKeepalive))
            }
            _ => true,
        }
    }

    fn check(&self) -> Result<(), String> {
        match (self.workload, &self.mix) {
            (WorkloadName::Mix, None) => {
                return Err("a mix needs --mix, such as put=60,range=40".to_owned());
            }
            (WorkloadName::Mix, Some(_)) | (_, None) => {}
            (WorkloadName::Watch, Some(mix)) if *mix == Mix::only(Kind::TxnCas) => {}
            (_, Some(_)) => return Err("--mix does not apply to this load".to_owned()),
        }
        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate <= 1e9)) {
            return Err("--rate must be above 0 and at most 1000000000".to_owned());
        }
        if self.workload == WorkloadName::Fill
            && (self.rate.is_some() || self.requests.is_some() || self.warmup.is_some())
        {
            return Err("fill writes all --keys as fast as it can and then stops: \
                        no --rate, --requests or --warmup"
                .to_owned());
        }
        let is_large = self.names()?.len_bytes().saturating_add(self.val_size) > REQUEST_BYTES_MAX;
        if self.cheap && (is_large || !self.sends_only(&[Kind::Put, Kind::Range, Kind::Delete])) {
            return Err(format!(
                "--cheap is for put, range and delete, with up to {REQUEST_BYTES_MAX} bytes"
            ));
        }
        if matches!(self.key_space, KeyDistribution::Queue { .. })
            && (self.verify || !self.sends_only(&[Kind::Put, Kind::Delete]))
        {
            return Err("a queue is for put and delete, without --verify".to_owned());
        }
        if let Some(pid) = self.server_pid.iter().find(|pid| Usage::read(&[**pid]).is_err()) {
            return Err(format!("--server-pid: cannot read the CPU time of process {pid}"));
        }
        if self.range_keys > self.keys() {
            return Err("--range-keys is more than --keys".to_owned());
        }
        if self.verify && !self.writes() {
            return Err("--verify needs a load that writes".to_owned());
        }
        if self.workload == WorkloadName::Watch && (self.verify || self.val_size < TAG_BYTES) {
            return Err(format!(
                "watchers always check their events (no --verify) and read the time of the write from the value: \
                 --val-size must be at least {TAG_BYTES}"
            ));
        }
        if self.workload == WorkloadName::K8sCluster { self.check_cluster() } else { Ok(()) }
    }

    /// Whether the load consists of nothing but requests of these kinds.
    fn sends_only(&self, kinds: &[Kind]) -> bool {
        match (self.workload, &self.mix) {
            (WorkloadName::Put, _) => kinds.contains(&Kind::Put),
            (WorkloadName::Range, _) => kinds.contains(&Kind::Range),
            (WorkloadName::Delete, _) => kinds.contains(&Kind::Delete),
            (WorkloadName::Mix, Some(mix)) => mix.kinds().all(|kind| kinds.contains(&kind)),
            _ => false,
        }
    }

    fn check_cluster(&self) -> Result<(), String> {
        let wrong = if self.verify || self.requests.is_some() || self.conns.is_some() {
            "has no --verify, --requests or --conns"
        } else if self.threads > 1 {
            "has one thread"
        } else if !(100..=100_000_000).contains(&self.keys()) {
            "needs between 100 and 100000000 --keys"
        } else if self.val_size < 4 * TAG_BYTES {
            "needs a --val-size of at least 64"
        } else if self.compact_interval == Some(Duration::ZERO) {
            "needs a --compact-interval above 0"
        } else {
            return Ok(());
        };
        Err(format!("k8s-cluster {wrong}"))
    }

    fn settings(&self) -> Result<Settings, String> {
        let mix = match self.workload {
            WorkloadName::Put | WorkloadName::Watch => {
                self.mix.clone().unwrap_or_else(|| Mix::only(Kind::Put))
            }
            WorkloadName::Range => Mix::only(Kind::Range),
            WorkloadName::TxnCas | WorkloadName::K8sCluster => Mix::only(Kind::TxnCas),
            WorkloadName::Delete => Mix::only(Kind::Delete),
            WorkloadName::LeaseKeepalive => Mix::only(Kind::LeaseKeepalive),
            WorkloadName::Fill => Mix::only(Kind::Fill),
            // Only `Mix` remains, because `Args::read` has already expanded presets.
            _ => self.mix.clone().ok_or("a mix needs --mix")?,
        };
        let shape = if self.workload == WorkloadName::Fill {
            KeyDistribution::Sequential
        } else {
            self.key_space
        };
        Ok(Settings {
            mix,
            names: self.names()?,
            picker: KeyPicker::new(shape, self.keys()),
            value_len_bytes: self.val_size,
            range_keys: self.range_keys,
            limit: self.limit,
            serializable: self.serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            fill_keys_per_txn: self.fill_txn,
            tag: match (self.workload, self.verify) {
                (WorkloadName::Watch, _) => Tag::Due,
                (_, true) => Tag::Number,
                (_, false) => Tag::None,
            },
        })
    }

    fn target(&self, client: &Client) -> Result<Target, String> {
        let settings = client.settings();
        if self.cheap && (settings.credentials.is_some() || settings.token.is_some()) {
            return Err("--cheap cannot authenticate: no --user or --auth-jwt-token".to_owned());
        }
        let endpoints = settings.endpoints.iter().map(|text| client.endpoint(text));
        let has_deadline = !self.call_timeout.is_zero() && !self.cheap;
        Ok(Target {
            endpoints: endpoints.collect::<Result<_, _>>().map_err(|it| it.to_string())?,
            sources: self.sources.clone(),
            credentials: settings.credentials.clone(),
            token: settings.token.clone(),
            call_timeout: if has_deadline { Some(self.call_timeout) } else { None },
            stops_without_space: !self.keep,
            is_fill: self.workload == WorkloadName::Fill,
            invocation: Arc::clone(&self.invocation),
        })
    }

    fn watch_plan(&self, plan: &Plan) -> WatchPlan {
        let settings = &plan.settings;
        let streams = self.streams.min(self.watchers);
        let conns = self.conns.unwrap_or(10).min(streams);
        let keys = self.keys();
        WatchPlan {
            target: Arc::clone(&plan.target),
            conns,
            streams,
            watchers: self.watchers,
            threads: self.threads.min(conns),
            key: settings.names.name(0).into(),
            range_end: if keys == 1 { Bytes::new() } else { settings.names.name(keys).into() },
            prev_kv: self.prev_kv,
            // The writes come first.
            kind: 1,
            timeout: self.patience,
        }
    }
}

/// The number of clients needed to sustain a rate, if each request takes up to `LATENCY_S`.
fn clients_for(rate_per_s: Option<f64>) -> u32 {
    const LATENCY_S: f64 = 0.1;
    rate_per_s.map_or(1, |rate| (rate * LATENCY_S).clamp(10.0, 100_000.0) as u32)
}

/// The minimum lease TTL in seconds for an open loop: three times as long as it takes all `clients`
/// to renew once at this rate. The margin allows for random arrivals and request kinds.
fn lease_ttl_for(rate_per_s: Option<f64>, clients: u32, mix: &Mix) -> i64 {
    let renewals_per_s = rate_per_s.map(|rate| rate * mix.share(Kind::LeaseKeepalive));
    let round_s = renewals_per_s.filter(|rate| *rate > 0.0).map(|rate| f64::from(clients) / rate);
    round_s.map_or(0, |round_s| (3.0 * round_s).ceil() as i64)
}

/// The shell-quoted command line for reports, with passwords redacted.
fn shown(words: &[String]) -> String {
    let mut out = "cored-loadgen".to_owned();
    let mut before = "";
    for word in words.iter().skip(1) {
        // A value follows its flag, or is joined to it.
        let joined = word.split_once('=').filter(|(flag, _)| flag.starts_with("--"));
        let (flag, value) = joined.unwrap_or((before, word));
        let secret = match flag {
            "--password" | "--auth-jwt-token" => value,
            "--user" => value.split_once(':').map_or("", |(_, password)| password),
            _ => "",
        };
        let visible = word.strip_suffix(secret).unwrap_or(word);
        let word_shown = format!("{visible}{}", if secret.is_empty() { "" } else { "***" });
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=+.,:/@%*".contains(c);
        out.push(' ');
        if !word_shown.is_empty() && word_shown.chars().all(is_plain) {
            out.push_str(&word_shown);
        } else {
            out.push_str(&format!("'{}'", word_shown.replace('\'', r"'\''")));
        }
        before = word;
    }
    out
}

/// Parses a Go duration of at most a year, so that no clock overflows.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = cored_config::go::parse_duration(text).ok();
    duration
        .filter(|duration| *duration <= Duration::from_secs(365 * 24 * 3600))
        .ok_or_else(|| format!("{text} is not a duration such as 500ms, 10s, 2m, 1h or 7d"))
}

#[cfg(test)]
mod tests;
