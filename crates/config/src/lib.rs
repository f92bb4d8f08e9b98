//! Member configuration. One [table](table::flags) defines all flags, with etcd's names and
//! defaults.
//!
//! **Invariant.** A [`Config`] has passed all validation, so its users do not check it again.
//! **It must not know** how its values are used.
//!
//! In order of precedence, values come from the command line, `CORED_…` variables, `ETCD_…`
//! variables and the defaults. `--config-file` replaces all flags and variables. An ignored setting
//! must never weaken the member's security; see `ignored`.
#![forbid(unsafe_code)]

pub mod discovery;
pub mod encoding;
pub mod escape;
mod features;
mod file;
mod flag;
mod flag_values;
pub mod go;
mod help;
mod ignored;
mod log;
mod no_effect;
mod read;
pub mod table;
pub mod tls;
mod url;
mod validate;
mod value;
mod yaml;

use std::path::PathBuf;
use std::time::Duration;

pub use cored_proto::compaction::Retention;
pub use features::{Features, INITIAL_CORRUPT_CHECK};
pub use file::FileError;
pub use log::{Level, LogConfig, LogFormat, Notice, Rotation};
pub use read::{EarlyExit, read, without_secrets};
pub use url::{Scheme, Url};

/// The etcd release that this server and `coredctl` are compatible with. Clients use it for feature
/// detection.
pub const ETCD_VERSION: &str = "3.7.5";

/// The default lane count. It is the same on all members and never changes, so it cannot depend on
/// the core count. It lets 32 cores write, and lanes without keys cost next to nothing.
pub const LANES_DEFAULT: u16 = 32;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The subdirectory of the data directory that holds a member's state, as in etcd.
pub const MEMBER_DIR: &str = "member";

/// The default WAL directory, relative to the data directory.
pub const WAL_DIR: &str = "member/wal";

/// The validated configuration. Fields without a comment hold the flag of the same name.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// Defaults to [`WAL_DIR`] in the data directory.
    pub wal_dir: PathBuf,
    pub listen_client_urls: Vec<Url>,
    /// If non-empty, `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    pub listen_peer_urls: Vec<Url>,
    pub has_explicit_peer_urls: bool,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<Url>,
    /// `--socket-reuse-port`: other processes may listen on the same ports.
    pub reuse_port: bool,
    pub client_tls: tls::Tls,
    pub peer_tls: tls::Tls,
    pub has_gateway: bool,
    /// Origins whose pages may send requests, or `*` for all.
    pub cors: Vec<String>,
    /// Allowed values of the HTTP `Host` header, or `*` for all. If empty, the member's own names.
    pub host_whitelist: Vec<String>,
    /// Member names and peer URLs, sorted by name. Defaults to this member alone.
    pub initial_cluster: Vec<(String, Vec<Url>)>,
    /// `--discovery-…`, an alternative to `--initial-cluster`.
    pub discovery: Option<discovery::Discovery>,
    /// The source cluster that a new standby replicates until it takes over.
    pub follow: Option<Box<discovery::Service>>,
    /// `--audit-log`.
    pub audit_log: Option<String>,
    /// `--audit-prefixes`.
    pub audit_prefixes: Vec<String>,
    /// `--initial-cluster-state existing`.
    pub joins: bool,
    /// `--membership auto`.
    pub has_auto_membership: bool,
    pub leader_priority: u64,
    /// Whether a conversion of etcd data may omit what cored cannot store.
    pub drops_unsupported_data: bool,
    /// Removes all other members at startup.
    pub force_new_cluster: bool,
    pub cluster_token: String,
    /// At most [`REQUEST_BYTES_MAX`](cored_proto::sizes::REQUEST_BYTES_MAX).
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// Per connection.
    pub max_concurrent_streams: u32,
    /// `--quota-backend-bytes`, with 0 replaced by 2 GiB as in etcd. Negative disables the quota.
    pub quota_bytes: i64,
    /// Whether the flag is 0, so that a large file system raises the quota.
    pub scales_quota: bool,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`. `None` keeps all history.
    pub auto_compaction: Option<Retention>,
    pub heartbeat: Duration,
    pub election: Duration,
    /// `--grpc-keepalive-min-time`: the minimum interval between client pings.
    pub keepalive_min_time: Duration,
    /// `--grpc-keepalive-interval`. Zero disables pings to clients.
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
    pub watch_progress_interval: Duration,
    /// `--warning-unary-request-duration`: requests that take longer are logged.
    pub slow_request: Duration,
    /// `--enable-pprof`.
    pub profiles: bool,
    /// `None` disables the periodic corruption check.
    pub corrupt_check_time: Option<Duration>,
    /// `None` if the `CompactHashCheck` feature gate is off.
    pub compact_hash_check_time: Option<Duration>,
    pub features: Features,
    pub auth_token: AuthToken,
    /// A simple token expires after being unused for this long.
    pub auth_token_ttl: Duration,
    pub bcrypt_cost: u32,
    /// `--metrics extensive`: record call durations.
    pub metrics_extensive: bool,
    pub log: LogConfig,
    /// At most the number of CPUs available to this process.
    pub cores: u16,
    /// Whether `--cores` is unset, so that the memory may lower `cores`.
    pub scales_cores: bool,
    /// `--memory-limit`.
    pub memory_limit_bytes: Option<u64>,
    /// `--min-shards`. At least 1, and may exceed the cores and the lanes.
    pub shards_min: u16,
    /// `None` if `--lanes` is 0, which selects the data directory's count or the default.
    pub lanes: Option<u16>,
    pub checkpoint_wal_bytes: u64,
    /// `--checkpoint-wal-bytes` was not set, so the WAL limit scales with the store's size.
    pub scales_wal_limit: bool,
    /// Operations per second. `None` if the disk has no limit.
    pub disk_iops: Option<u64>,
    /// `None` if `--value-cache-bytes` was not set, so that the size follows the memory limit.
    pub value_cache_bytes: Option<u64>,
    pub io: Io,
}

impl Config {
    /// The directory that holds all member state except a separate `--wal-dir`.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join(MEMBER_DIR)
    }

    /// Parses a membership in `--initial-cluster` format.
    pub fn parse_cluster(text: &str) -> Result<Vec<(String, Vec<Url>)>, Error> {
        validate::members(text)
    }

    /// The inverse of [`Config::parse_cluster`].
    pub fn format_cluster(cluster: &[(String, Vec<Url>)]) -> String {
        let pairs = cluster
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        pairs.collect::<Vec<_>>().join(",")
    }
}

/// The variable in which a member that restarts itself says why it cannot use its data.
pub const UNUSABLE_DATA_VARIABLE: &str = "CORED_UNUSABLE_DATA";

/// `--io`: the I/O backend for sockets and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Io {
    /// io_uring if available, otherwise [`Io::Threads`].
    Auto,
    Uring,
    /// epoll for sockets, and writer threads for the logs.
    Threads,
}

/// `--auth-token`: the kind of token issued on authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// No tokens. Only certificates identify clients.
    None,
    /// Random tokens, stored in the member's memory.
    Simple,
    Jwt(JwtOptions),
}

/// The options of `--auth-token jwt,…`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// `sign-method`, as named in RFC 7518.
    pub method: String,
    /// `pub-key`.
    pub public_key: Option<PathBuf>,
    /// `priv-key`.
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
    /// `external-issuer`: whether another system signs tokens with the key. That is the default
    /// without a private key.
    pub has_external_issuer: bool,
}

/// A configuration error. Where etcd has the same check, the text matches etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not a valid flag")]
    NotAFlag(String),
    #[error("invalid value {value:?} for {variable}: {reason}")]
    Variable { variable: String, value: String, reason: String },
    #[error(
        "--{flag} has a control character: {value:?}. If it comes from a file with CRLF line endings, \
         convert that file"
    )]
    ControlCharacter { flag: &'static str, value: String },
    #[error(
        "--{flag} begins or ends with a quote or with white space: {value:?}. Remove that. If the \
         directory really has this name, write it as ./NAME/"
    )]
    PaddedDirectory { flag: &'static str, value: String },
    #[error("one of --audit-prefixes begins or ends with a quote or with white space. Remove that")]
    PaddedPrefix,
    /// The member would otherwise advertise the default URL, on which it may not be listening.
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseUnset,
    #[error("--membership auto cannot be combined with --{0}")]
    AutoMembership(&'static str),
    #[error("expected IP in URL for binding ({0})")]
    NotAnAddress(Url),
    /// One URL cannot be both gRPC-only and HTTP-only.
    #[error(
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}"
    )]
    SharedUrl(Url),
    #[error(
        "TLS key/cert (--cert-file, --key-file) must be provided for client url {0} with HTTPS scheme"
    )]
    ClientCertificate(Url),
    #[error(
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
    )]
    MetricsCertificate,
    #[error("cannot listen on TLS for {0}: KeyFile and CertFile are not presented")]
    PeerCertificate(String),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// With so short a timeout, ordinary network delays would trigger elections.
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTooShort { election_ms: u128, heartbeat_ms: u128 },
    /// With so long a timeout, detecting a failed leader would take too long.
    #[error("--election-timeout[{0}ms] is too long, and should be set less than 50000ms")]
    ElectionTooLong(u128),
    #[error("--{0} must be >0 (set to 0ms)")]
    NotPositive(&'static str),
    #[error("--compact-hash-check-time must be >0 (set to 0s)")]
    CompactHashCheckTime,
    #[error("unknown auto-compaction-mode {0:?}")]
    CompactionMode(String),
    #[error("undefined auto-compaction-mode")]
    CompactionModeUnset,
    #[error("error parsing CompactionRetention: time: invalid duration {0:?}")]
    CompactionRetention(String),
    #[error("unknown log format: {0}, supported values json, console")]
    LogFormat(String),
    #[error("--log-outputs requires a single file path when --log-rotate-config-json is defined")]
    RotationOutput,
    #[error("invalid log rotation config: {0}")]
    Rotation(String),
    #[error("unrecognized level: {0:?}")]
    LogLevel(String),
    #[error("auth: invalid auth options")]
    AuthToken,
    #[error("unknown logger option {0:?}")]
    Logger(String),
    #[error("error setting up initial cluster: {0}")]
    Cluster(String),
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \
         \"discovery-srv\""
    )]
    SeveralDiscoveries,
    #[error("both --discovery-token and --discovery-endpoints must be set")]
    DiscoveryToken,
    #[error("--discovery-endpoints must not contain empty endpoints")]
    DiscoveryEndpoint,
    #[error("--follow-cert and --follow-key must be set together")]
    FollowPair,
    /// A standby proxies each call with its own certificate.
    #[error(
        "clients without a certificate could reach the source through {0}, because this member \
         presents --follow-cert for them. Use only https:// client URLs, with the source's \
         --trusted-ca-file. If the source needs no certificate, or this cluster has taken over, \
         remove --follow-cert and --follow-key"
    )]
    OpenStandby(Url),
    #[error("--discovery-cert and --discovery-key must be set together")]
    DiscoveryPair,
    #[error(transparent)]
    File(#[from] FileError),
    /// A setting has no effect, and ignoring it could weaken security.
    #[error(
        "{name} would be ignored ({reason}), which could leave this member with less protection than intended: \
         correct or remove it"
    )]
    Ignored { name: String, reason: &'static str },
    #[error("--{flag}[{value}] must be between {min} and {max}")]
    Bounds { flag: &'static str, value: u64, min: u64, max: u64 },
}

/// The `--version` output: the lines that scripts expect from etcd, then cored's version.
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
