//! The configuration of a member. One [table](table::FLAGS) has all flags, with etcd's names and defaults. The
//! command line has priority over `CORED_…` variables, these over `ETCD_…` variables, and these over the default.
//! With `--config-file` all other flags and variables are ignored. Whatever is ignored must not leave the member less
//! protected: see `ignored`.

mod check;
pub mod discovery;
mod features;
mod file;
mod flag;
pub mod go;
mod help;
mod ignored;
mod log;
mod read;
pub mod table;
pub mod tls;
mod url;
mod value;
mod yaml;

use std::path::PathBuf;
use std::time::Duration;

pub use features::{Features, INITIAL_CORRUPT_CHECK};
pub use file::Error as FileError;
pub use log::{Level, LogConfig, LogFormat, Rotation};
pub use read::{Note, Stop, read, without_secrets};
pub use url::{Scheme, Url};

/// The release of etcd with which this server is compatible, and whose tools `coredctl` can replace. Clients use it to
/// find out which features exist.
pub const ETCD_VERSION: &str = "3.7.3";

/// The release of this server.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The subdirectory of the data directory that has all state of a member, as in etcd.
pub const MEMBER_DIR: &str = "member";

/// The directory of the logs within the data directory, unless `--wal-dir` is given.
pub const WAL_DIR: &str = "member/wal";

/// The checked configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// `--name`.
    pub name: String,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`, by default [`WAL_DIR`] in the data directory.
    pub wal_dir: PathBuf,
    /// `--listen-client-urls`.
    pub listen_client_urls: Vec<Url>,
    /// `--listen-client-http-urls`. If there are any, `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// `--listen-metrics-urls`.
    pub listen_metrics_urls: Vec<Url>,
    /// `--advertise-client-urls`.
    pub advertise_client_urls: Vec<Url>,
    /// `--listen-peer-urls`.
    pub listen_peer_urls: Vec<Url>,
    /// Whether it was given.
    pub names_peer_urls: bool,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<Url>,
    /// `--socket-reuse-port`: other processes may listen on the same ports.
    pub reuse_port: bool,
    /// TLS for connections of clients.
    pub client_tls: tls::Tls,
    /// TLS for connections between members.
    pub peer_tls: tls::Tls,
    /// `--enable-grpc-gateway`: the JSON API is served.
    pub has_gateway: bool,
    /// `--cors`: the origins of web pages that may read answers. Empty for all.
    pub cors: Vec<String>,
    /// `--host-whitelist`: the hosts that HTTP clients may name. Empty for all.
    pub host_whitelist: Vec<String>,
    /// `--initial-cluster`: names and peer URLs, sorted by name. By default only this member.
    pub initial_cluster: Vec<(String, Vec<Url>)>,
    /// `--discovery-…`, instead of `--initial-cluster`.
    pub discovery: Option<discovery::Discovery>,
    /// `--follow`: the cluster that a new one copies, and follows until it takes over.
    pub follow: Option<Box<discovery::Service>>,
    /// `--follow-reads local`: until then, this member answers watches and serializable reads by itself.
    pub follow_reads_locally: bool,
    /// `--initial-cluster-state existing`.
    pub joins: bool,
    /// `--force-new-cluster`: removes all other members.
    pub force_new_cluster: bool,
    /// `--initial-cluster-token`.
    pub cluster_token: String,
    /// `--max-request-bytes`, at most [`REQUEST_BYTES_MAX`](crate::sizes::REQUEST_BYTES_MAX).
    pub max_request_bytes: usize,
    /// `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// `--max-concurrent-streams`, for each connection.
    pub max_concurrent_streams: u32,
    /// `--quota-backend-bytes`, where 0 is replaced by 2 GiB, as in etcd. Negative for no quota.
    pub quota_bytes: i64,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`. `None` keeps all history.
    pub auto_compaction: Option<Retention>,
    /// `--heartbeat-interval`.
    pub heartbeat: Duration,
    /// `--election-timeout`.
    pub election: Duration,
    /// `--grpc-keepalive-min-time`: the shortest time between two pings of a client.
    pub keepalive_min_time: Duration,
    /// `--grpc-keepalive-interval`: time between pings to clients. Zero for none.
    pub keepalive_interval: Duration,
    /// `--grpc-keepalive-timeout`: time to answer a ping.
    pub keepalive_timeout: Duration,
    /// `--watch-progress-notify-interval`.
    pub watch_progress_interval: Duration,
    /// `--warning-unary-request-duration`: requests that take longer are logged.
    pub slow_request: Duration,
    /// `--enable-pprof`: clients can take CPU profiles.
    pub profiles: bool,
    /// `--corrupt-check-time`; `None` if members do not compare their data regularly.
    pub corrupt_check_time: Option<Duration>,
    /// `--compact-hash-check-time`; `None` if the feature gate `CompactHashCheck` is off.
    pub compact_hash_check_time: Option<Duration>,
    /// `--feature-gates`.
    pub features: Features,
    /// `--auth-token`.
    pub auth_token: AuthToken,
    /// `--auth-token-ttl`: a simple token expires when it was not used for this time.
    pub auth_token_ttl: Duration,
    /// `--bcrypt-cost`: each step doubles the time to hash a password.
    pub bcrypt_cost: u32,
    /// `--metrics extensive`: the durations of calls are measured.
    pub metrics_extensive: bool,
    /// See [`LogConfig`].
    pub log: LogConfig,
    /// `--cores`, at most the CPUs that this process may use.
    pub cores: u16,
    /// `--lanes`, if it is given. By default the data directory determines it.
    pub lanes: Option<u16>,
    /// `--checkpoint-wal-bytes`.
    pub checkpoint_wal_bytes: u64,
    /// That flag is not given, so the logs of a large store may be larger.
    pub logs_scale: bool,
    /// `--io`.
    pub io: Io,
    /// `--spin`: an idle core polls for work for this time before it sleeps.
    pub spin: Duration,
}

impl Config {
    /// The directory with all state of the member, except logs in `--wal-dir`.
    #[must_use]
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join(MEMBER_DIR)
    }

    /// Parses a list of members in the form of `--initial-cluster`.
    ///
    /// # Errors
    /// [`Error::Cluster`]
    pub fn parse_cluster(text: &str) -> Result<Vec<(String, Vec<Url>)>, Error> {
        check::members(text)
    }
}

/// `--io`: the interface to the kernel for sockets and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    /// io_uring if it is available, otherwise as [`Io::Threads`].
    Auto,
    /// io_uring.
    Uring,
    /// epoll for sockets, and threads that write the logs.
    Threads,
    /// epoll for sockets, and io_uring for the logs.
    Mixed,
}

/// `--auth-token`: the kind of token that clients get when they log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// No tokens. Only certificates identify clients.
    None,
    /// Random letters that the member stores in memory.
    Simple,
    /// JSON Web Tokens.
    Jwt(JwtOptions),
}

/// Options of JSON Web Tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// `sign-method`, by its name in RFC 7518.
    pub method: String,
    /// `pub-key`.
    pub public_key: Option<PathBuf>,
    /// `priv-key`.
    pub private_key: Option<PathBuf>,
    /// `ttl`: how long a token is valid.
    pub ttl: Duration,
}

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The history of a period.
    Period {
        /// Milliseconds, not 0.
        ms: u64,
    },
    /// A number of revisions, more than 0.
    Revisions(i64),
}

/// Why a member cannot start with these flags. Where etcd has the same check, the text is etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An argument that is not a flag.
    #[error("{0:?} is not a valid flag")]
    NotAFlag(String),
    /// The value of an environment variable is invalid for its flag.
    #[error("invalid value {value:?} for {variable}: {reason}")]
    Variable {
        /// The variable.
        variable: String,
        /// Its value.
        value: String,
        /// What is wrong with it.
        reason: String,
    },
    /// Without it, clients would get the default URL, which may not be served.
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseUnset,
    /// The URL to listen on must have an IP address.
    #[error("expected IP in URL for binding ({0})")]
    NotAnAddress(Url),
    /// The same URL cannot serve only gRPC and everything but gRPC.
    #[error(
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}"
    )]
    SharedUrl(Url),
    /// An `https` URL needs a certificate.
    #[error(
        "TLS key/cert (--cert-file, --key-file) must be provided for client url {0} with HTTPS scheme"
    )]
    ClientCertificate(Url),
    /// As [`Error::ClientCertificate`], for metrics.
    #[error(
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
    )]
    MetricsCertificate,
    /// As [`Error::ClientCertificate`], between members.
    #[error("cannot listen on TLS for {0}: KeyFile and CertFile are not presented")]
    PeerCertificate(String),
    /// The TLS flags are invalid.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// Normal delays would cause elections.
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTooShort {
        /// `--election-timeout`.
        election_ms: u128,
        /// `--heartbeat-interval`.
        heartbeat_ms: u128,
    },
    /// A dead leader would be noticed too late.
    #[error("--election-timeout[{0}ms] is too long, and should be set less than 50000ms")]
    ElectionTooLong(u128),
    /// An interval must not be zero.
    #[error("--{0} must be >0 (set to 0ms)")]
    NotPositive(&'static str),
    /// As [`Error::NotPositive`], for a duration.
    #[error("--compact-hash-check-time must be >0 (set to 0s)")]
    CompactHashCheckTime,
    /// The mode must be `periodic` or `revision`.
    #[error("unknown auto-compaction-mode {0:?}")]
    CompactionMode(String),
    /// The mode is empty.
    #[error("undefined auto-compaction-mode")]
    CompactionModeUnset,
    /// The retention is invalid.
    #[error("error parsing CompactionRetention: time: invalid duration {0:?}")]
    CompactionRetention(String),
    /// The format must be `json` or `console`.
    #[error("unknown log format: {0}, supported values json, console")]
    LogFormat(String),
    /// Rotation needs exactly one file among the outputs.
    #[error("--log-outputs requires a single file path when --log-rotate-config-json is defined")]
    RotationOutput,
    /// `--log-rotation-config-json` is invalid.
    #[error("invalid log rotation config: {0}")]
    Rotation(String),
    /// Unknown log level.
    #[error("unrecognized level: {0:?}")]
    LogLevel(String),
    /// `--auth-token` is invalid.
    #[error("auth: invalid auth options")]
    AuthToken,
    /// The only logger is `zap`.
    #[error("unknown logger option {0:?}")]
    Logger(String),
    /// `--initial-cluster` is not a list of names and URLs.
    #[error("error setting up initial cluster: {0}")]
    Cluster(String),
    /// There is more than one way to find the members.
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \
         \"discovery-srv\""
    )]
    SeveralDiscoveries,
    /// One of the two flags is missing.
    #[error("both --discovery-token and --discovery-endpoints must be set")]
    DiscoveryToken,
    /// An endpoint is empty.
    #[error("--discovery-endpoints must not contain empty endpoints")]
    DiscoveryEndpoint,
    /// One of the two flags is missing.
    #[error("--follow-cert and --follow-key are given together, or neither")]
    FollowPair,
    /// One of `--discovery-cert` and `--discovery-key` is missing.
    #[error("--discovery-cert and --discovery-key are given together, or neither")]
    DiscoveryPair,
    /// The configuration file cannot be used.
    #[error(transparent)]
    File(#[from] file::Error),
    /// A setting has no effect, and the member could be less protected without it.
    #[error(
        "{name} would be ignored ({reason}), which could leave this member with less protection than intended: \
         correct or remove it"
    )]
    Ignored {
        /// The flag, variable or key.
        name: String,
        /// Why it has no effect.
        reason: &'static str,
    },
    /// A number is out of range.
    #[error("--{flag}[{value}] must be between {min} and {max}")]
    Bounds {
        /// The flag.
        flag: &'static str,
        /// Its value.
        value: u64,
        /// Lower limit.
        min: u64,
        /// Upper limit.
        max: u64,
    },
}

/// The text of `--version`: first the lines that scripts expect from etcd, then cored's version.
#[must_use]
pub fn version_text() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\n\
         Git SHA: none (this is cored, compatible with etcd {ETCD_VERSION})\n\
         Go Version: none (Rust)\n\
         Go OS/Arch: {}/{}\n\
         cored Version: {VERSION}\n",
        std::env::consts::OS,
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        },
    )
}

#[cfg(test)]
mod tests;
