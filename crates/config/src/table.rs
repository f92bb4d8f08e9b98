//! The table of all etcd and cored flags. It drives the command line, environment, configuration
//! file and `--help`; `validate` interprets the values.

use super::flag::{self, AUDIT_LOG, AUDIT_PREFIXES, etcd, follow, own};
pub use super::flag::{Flag, Form, Support};
use super::no_effect;

const MEMBER: &str = "Member";
const CLUSTERING: &str = "Clustering";
const SECURITY: &str = "Security";
const AUTH: &str = "Auth";
const MONITORING: &str = "Profiling and Monitoring";
const LOGGING: &str = "Logging";
const FEATURES: &str = "Features";
const UNSAFE: &str = "Unsafe";

/// etcd's default, verbatim.
const LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// The flags that have an effect.
const FLAGS: &[Flag] = &[
    etcd(
        MEMBER,
        "config-file",
        "",
        Form::Text,
        "Path to a YAML or JSON configuration file in etcd's format: keys are flag names, and durations\n\
         are integer nanoseconds. If set, all other flags and environment variables are ignored.",
    ),
    etcd(MEMBER, "name", "default", Form::Text, "Name of this member."),
    etcd(MEMBER, "data-dir", "${name}.etcd", Form::Text, "Path to the data directory."),
    etcd(
        MEMBER,
        "wal-dir",
        "",
        Form::Text,
        "Path to the WAL directory, for example on a dedicated disk.\n\
         Defaults to 'member/wal' in the data directory.",
    ),
    etcd(
        MEMBER,
        "heartbeat-interval",
        "100",
        Form::Count,
        "Heartbeat interval in milliseconds. cored always uses a tenth of the election timeout.",
    ),
    etcd(
        MEMBER,
        "election-timeout",
        "1000",
        Form::Count,
        "Milliseconds without a heartbeat before a new leader is elected. Values below 1000 are treated\n\
         as 1000. Increase it if a round trip between members can exceed a fifth of it. A leader whose\n\
         process has exited is replaced immediately.",
    ),
    etcd(
        MEMBER,
        "listen-peer-urls",
        "http://localhost:2380",
        Form::Urls,
        "URLs to listen on for peer traffic.",
    ),
    etcd(
        MEMBER,
        "listen-client-urls",
        "http://localhost:2379",
        Form::Urls,
        "URLs to listen on for client traffic: gRPC, JSON, health and metrics.",
    ),
    etcd(
        MEMBER,
        "listen-client-http-urls",
        "",
        Form::Urls,
        "URLs to listen on for JSON, health and metrics. --listen-client-urls then serves only gRPC.",
    ),
    etcd(
        MEMBER,
        "quota-backend-bytes",
        "0",
        Form::Number,
        "Maximum size in bytes of keys, values and their history. Beyond it, the NOSPACE alarm is raised\n\
         and writes are rejected. 0 means a quarter of the data directory's file system, and at least\n\
         2 GiB. A negative value disables the quota. In a cluster, a majority's quota raises the alarm.",
    ),
    etcd(
        MEMBER,
        "auto-compaction-mode",
        "periodic",
        Form::Text,
        "Unit of --auto-compaction-retention: 'periodic' for time, 'revision' for revisions.",
    ),
    etcd(
        MEMBER,
        "auto-compaction-retention",
        "0",
        Form::Text,
        "How much history to keep: a duration ('30m', '7d', or a number of hours), or a number of\n\
         revisions. 0 disables automatic compaction.",
    ),
    etcd(MEMBER, "max-txn-ops", "128", Form::Count, "Maximum operations in a transaction."),
    etcd(
        MEMBER,
        "max-request-bytes",
        "1572864",
        Form::Count,
        "Maximum size of a client request, in bytes.",
    ),
    etcd(
        MEMBER,
        "max-concurrent-streams",
        "4294967295",
        Form::Count,
        "Maximum concurrent streams per client connection, within the member's memory (0 for no other limit).",
    ),
    etcd(
        MEMBER,
        "grpc-keepalive-min-time",
        "5s",
        Form::Duration,
        "Minimum interval between client pings (two hours with no open calls). Clients that ping more\noften are disconnected, except on a TLS port that also serves HTTP.",
    ),
    etcd(
        MEMBER,
        "grpc-keepalive-interval",
        "2h",
        Form::Duration,
        "Interval between server-to-client pings (0 to disable).",
    ),
    etcd(
        MEMBER,
        "grpc-keepalive-timeout",
        "20s",
        Form::Duration,
        "How long to wait for a ping response before disconnecting the client (0 to disable).",
    ),
    etcd(MEMBER, "socket-reuse-port", "false", Form::Bool, "Set SO_REUSEPORT on all listeners."),
    etcd(MEMBER, "enable-grpc-gateway", "true", Form::Bool, "Serve the JSON API under /v3/."),
    etcd(
        CLUSTERING,
        "initial-advertise-peer-urls",
        "http://localhost:2380",
        Form::Urls,
        "Peer URLs to advertise to the other members. The member ID is derived from them.",
    ),
    etcd(
        CLUSTERING,
        "initial-cluster",
        "",
        Form::Text,
        "Initial membership of a new cluster, as 'name=url,…' with each member's\n\
         --initial-advertise-peer-urls. Empty for a single member. Used only on first startup.",
    ),
    etcd(
        CLUSTERING,
        "initial-cluster-state",
        "new",
        Form::OneOf(&["new", "existing"]),
        "'new' to bootstrap a cluster, or 'existing' to join one.",
    ),
    etcd(
        CLUSTERING,
        "initial-cluster-token",
        "etcd-cluster",
        Form::Text,
        "Token that gives clusters with identical URLs distinct IDs.",
    ),
    etcd(
        CLUSTERING,
        "discovery-srv",
        "",
        Form::Text,
        "Domain whose SRV records _etcd-server-ssl._tcp and _etcd-server._tcp list the members of a new\n\
         cluster. An alternative to --initial-cluster.",
    ),
    etcd(
        CLUSTERING,
        "discovery-srv-name",
        "",
        Form::Text,
        "Suffix for the SRV record names: _etcd-server-NAME._tcp.",
    ),
    etcd(
        CLUSTERING,
        "discovery-endpoints",
        "",
        Form::List,
        "Endpoints of the discovery service: another cluster through which new members find each other.\n\
         Requires --discovery-token.",
    ),
    etcd(CLUSTERING, "discovery-token", "", Form::Text, "Discovery name of the new cluster."),
    etcd(CLUSTERING, "discovery-dial-timeout", "2s", Form::Duration, "Discovery dial timeout."),
    etcd(CLUSTERING, "discovery-request-timeout", "5s", Form::Duration, "Discovery call timeout."),
    etcd(CLUSTERING, "discovery-keepalive-time", "2s", Form::Duration, "Discovery ping interval."),
    etcd(CLUSTERING, "discovery-keepalive-timeout", "6s", Form::Duration, "Timeout for each ping."),
    etcd(
        CLUSTERING,
        "discovery-insecure-transport",
        "true",
        Form::Bool,
        "If false, --discovery-endpoints without http:// or https:// use TLS.",
    ),
    etcd(
        CLUSTERING,
        "discovery-insecure-skip-tls-verify",
        "false",
        Form::Bool,
        "Do not verify the discovery service's certificate.",
    ),
    etcd(CLUSTERING, "discovery-cert", "", Form::Text, "Path to the discovery client certificate."),
    etcd(CLUSTERING, "discovery-key", "", Form::Text, "Path to the key of --discovery-cert."),
    etcd(CLUSTERING, "discovery-cacert", "", Form::Text, "Path to the discovery CA bundle."),
    etcd(CLUSTERING, "discovery-user", "", Form::Text, "Discovery user, as NAME[:PASSWORD]."),
    etcd(CLUSTERING, "discovery-password", "", Form::Text, "Password for --discovery-user."),
    follow(
        "follow",
        "Endpoints of an etcd or cored to migrate from, until `coredctl follow take-over`.",
    ),
    follow("follow-cacert", "Path to the CA bundle for verifying the source."),
    follow(
        "follow-cert",
        "Path to the client certificate for the source. All clients then need one too.",
    ),
    follow("follow-key", "Path to the key of --follow-cert."),
    follow("follow-user", "User on the source with the root role, as NAME[:PASSWORD]."),
    follow("follow-password", "Password for --follow-user."),
    etcd(
        CLUSTERING,
        "advertise-client-urls",
        "http://localhost:2379",
        Form::Urls,
        "URLs to advertise to clients. Required when --listen-client-urls is set.",
    ),
    etcd(SECURITY, "cert-file", "", Form::Text, "Path to the certificate served to clients."),
    etcd(SECURITY, "key-file", "", Form::Text, "Path to the key of --cert-file."),
    etcd(
        SECURITY,
        "client-cert-auth",
        "false",
        Form::Bool,
        "Require a client certificate. Its common name is used as the user name.",
    ),
    etcd(
        SECURITY,
        "trusted-ca-file",
        "",
        Form::Text,
        "Path to the CA bundle for verifying clients. If set, clients must present a certificate.",
    ),
    etcd(
        SECURITY,
        "client-crl-file",
        "",
        Form::Text,
        "Path to the revocation list for client certificates.",
    ),
    etcd(
        SECURITY,
        "client-cert-allowed-hostname",
        "",
        Form::List,
        "Client certificates must be valid for one of these hosts. Empty allows all.",
    ),
    etcd(
        SECURITY,
        "client-cert-file",
        "",
        Form::Text,
        "Accepted for compatibility with etcd, but not used.",
    ),
    etcd(SECURITY, "client-key-file", "", Form::Text, "Path to the key of --client-cert-file."),
    etcd(
        SECURITY,
        "auto-tls",
        "false",
        Form::Bool,
        "Generate a self-signed certificate for client connections on first startup.",
    ),
    etcd(
        SECURITY,
        "peer-cert-file",
        "",
        Form::Text,
        "Path to the certificate presented to peers. Applies to https:// URLs.",
    ),
    etcd(SECURITY, "peer-key-file", "", Form::Text, "Path to the key of --peer-cert-file."),
    etcd(SECURITY, "peer-client-cert-auth", "false", Form::Bool, "Require peer certificates."),
    etcd(
        SECURITY,
        "peer-trusted-ca-file",
        "",
        Form::Text,
        "Path to the CA bundle for verifying peers.",
    ),
    etcd(
        SECURITY,
        "peer-crl-file",
        "",
        Form::Text,
        "Path to the revocation list for peer certificates.",
    ),
    etcd(
        SECURITY,
        "peer-cert-allowed-cn",
        "",
        Form::List,
        "Peer certificates must have one of these common names. Empty allows all.",
    ),
    etcd(
        SECURITY,
        "peer-cert-allowed-hostname",
        "",
        Form::List,
        "Peer certificates must be valid for one of these hosts. Empty allows all.",
    ),
    etcd(
        SECURITY,
        "peer-client-cert-file",
        "",
        Form::Text,
        "Path to the certificate for outgoing peer connections. Defaults to --peer-cert-file.",
    ),
    etcd(
        SECURITY,
        "peer-client-key-file",
        "",
        Form::Text,
        "Path to the key of --peer-client-cert-file.",
    ),
    etcd(
        SECURITY,
        "peer-auto-tls",
        "false",
        Form::Bool,
        "Generate a self-signed certificate for peer connections on first startup.",
    ),
    etcd(
        SECURITY,
        "peer-skip-client-san-verification",
        "false",
        Form::Bool,
        "Allow a peer to connect from an address that is not in its certificate.",
    ),
    etcd(
        SECURITY,
        "self-signed-cert-validity",
        "1",
        Form::Count,
        "Validity in years of the certificates generated by --auto-tls and --peer-auto-tls.",
    ),
    etcd(
        SECURITY,
        "cipher-suites",
        "",
        Form::List,
        "Allowed TLS 1.2 cipher suites, by their Go names. Empty allows all secure suites.",
    ),
    etcd(
        SECURITY,
        "cors",
        "",
        Form::Origins,
        "Origins whose web pages may use the JSON gateway and HTTP endpoints, as URLs with a port,\n\
         or * for all, which is etcd's default.",
    ),
    etcd(
        SECURITY,
        "host-whitelist",
        "",
        Form::Text,
        "Comma-separated host names and addresses accepted by the JSON gateway and HTTP endpoints,\n\
         or * for all, which is etcd's default. If empty, local clients and browsers must use an address\n\
         or one of this member's names. Protects against DNS rebinding. Does not apply to gRPC, nor to TLS\n\
         if a client URL serves HTTP without it.",
    ),
    etcd(SECURITY, "tls-min-version", "TLS1.2", Form::Text, "Minimum version: TLS1.2 or TLS1.3."),
    etcd(
        SECURITY,
        "tls-max-version",
        "",
        Form::Text,
        "Maximum version: TLS1.2 or TLS1.3. Empty for no limit.",
    ),
    etcd(
        MONITORING,
        "listen-metrics-urls",
        "",
        Form::Urls,
        "Additional URLs to listen on, only for metrics and health.",
    ),
    etcd(
        MONITORING,
        "metrics",
        "basic",
        Form::Text,
        "Level of detail of /metrics: 'basic', or 'extensive' to include call durations.",
    ),
    etcd(
        AUTH,
        "auth-token",
        "simple",
        Form::Text,
        "Type of auth token: 'simple' for random tokens stored on this member, or\n\
         'jwt,sign-method=ES256,pub-key=FILE,priv-key=FILE,ttl=5m' for signed tokens. Methods: RS, PS, ES and\n\
         HS with 256, 384 or 512, and EdDSA. Add external-issuer=true if another system has priv-key too.",
    ),
    etcd(
        AUTH,
        "auth-token-ttl",
        "300",
        Form::Seconds,
        "Idle time after which a simple token expires: seconds, or a duration such as '1d'.",
    ),
    etcd(
        AUTH,
        "bcrypt-cost",
        "10",
        Form::Count,
        "bcrypt cost for password hashes, from 4 to 31. Each step doubles the time to authenticate.",
    ),
    AUDIT_LOG,
    AUDIT_PREFIXES,
    etcd(LOGGING, "logger", "zap", Form::Text, "Only 'zap' is supported."),
    etcd(
        LOGGING,
        "log-outputs",
        "default",
        Form::List,
        "Where to log: 'stderr' (alias 'default'), 'stdout', or file paths.",
    ),
    etcd(
        LOGGING,
        "log-level",
        "info",
        Form::Text,
        "Minimum log level: debug, info, warn, error, panic or fatal.",
    ),
    etcd(LOGGING, "log-format", "json", Form::Text, "Log format: 'json' or 'console'."),
    etcd(LOGGING, "enable-log-rotation", "false", Form::Bool, "Rotate the file in --log-outputs."),
    etcd(
        LOGGING,
        "log-rotation-config-json",
        LOG_ROTATION,
        Form::Text,
        "The log is rotated at maxsize MiB. At most maxbackups rotated files are kept, for maxage days\n\
         (0 for no limit). File names use UTC unless localtime is set; compress enables gzip.",
    ),
    etcd(
        FEATURES,
        "watch-progress-notify-interval",
        "10m",
        Form::Duration,
        "Interval between progress notifications, for watchers that request them.",
    ),
    etcd(
        FEATURES,
        "warning-unary-request-duration",
        "300ms",
        Form::Duration,
        "Log requests that take longer than this, at most ten per core per second.",
    ),
    etcd(
        FEATURES,
        "enable-pprof",
        "false",
        Form::Bool,
        "Serve CPU profiles at /debug/pprof/profile, for 'go tool pprof'.",
    ),
    etcd(
        FEATURES,
        "corrupt-check-time",
        "0s",
        Form::Duration,
        "Interval at which the leader compares the data of all members (0 to disable).",
    ),
    etcd(
        FEATURES,
        "compact-hash-check-time",
        "1m",
        Form::Duration,
        "Interval at which the leader compares the data of all members. It waits longer if that would\n\
         take more than 1% of a member's time. The feature gate CompactHashCheck=false disables this.",
    ),
    etcd(
        FEATURES,
        "feature-gates",
        "",
        Form::Gates,
        "etcd feature gates, as 'Name=true,Other=false'. Only these have an effect: CompactHashCheck\n\
         (see --compact-hash-check-time), InitialCorruptCheck (a member compares its data with its\n\
         peers before serving clients, and exits on a mismatch), and AllAlpha (both).",
    ),
    etcd(
        FEATURES,
        "experimental-initial-corrupt-check",
        "false",
        Form::Bool,
        "Former name of the InitialCorruptCheck feature gate.",
    ),
    etcd(
        FEATURES,
        "experimental-compact-hash-check-enabled",
        "true",
        Form::Bool,
        "Former name of the CompactHashCheck feature gate.",
    ),
    etcd(
        UNSAFE,
        "force-new-cluster",
        "false",
        Form::Bool,
        "Remove all other members and continue with this member's data. Use only after a permanent loss\n\
         of quorum. It acts once: it is ignored if the previous startup had it too.",
    ),
    own(
        "cores",
        "0",
        Form::Count,
        "Number of cores to use, each with its own thread and WAL; 0 for all available CPUs, up to\n\
         the cgroup's CPU quota (rounded down), the lanes, and one per 64 MiB of memory. Threads are\n\
         pinned only if there is one for each CPU and no lower quota.",
    ),
    own(
        "drop-unsupported-data",
        "false",
        Form::Bool,
        "Convert or copy an etcd's data even if some of it is lost, such as the keys of the v2 API.",
    ),
    own("min-shards", "1", Form::Count, "Minimum shards with keys, up to --cores and --lanes."),
    own(
        "membership",
        "manual",
        Form::OneOf(&["manual", "auto"]),
        "With 'auto', a member without usable data waits until the leader admits it, or until\n\
         `coredctl cluster init` creates the cluster. 'manual' is etcd's behavior.",
    ),
    own(
        "leader-priority",
        "1",
        Form::Count,
        "The healthy voter with the highest priority leads. One with 0 leads only until\n\
         another can.",
    ),
    own(
        "lanes",
        "0",
        Form::Count,
        "Number of Raft groups that the key space is divided among. Fixed after first startup. 0 for the\n\
         default: 32.",
    ),
    own(
        "checkpoint-wal-bytes",
        "268435456",
        Form::Count,
        "Write a checkpoint after this many bytes of WAL, or sooner when new data fills its part\n\
         of memory. If unset, the limit is lower on a file system below 4 GiB, and otherwise grows with\n\
         the index.",
    ),
    own("disk-iops", "0", Form::Count, "The disk's limit in IOPS, at least 100. 0 for none."),
    own(
        "memory-limit",
        "0",
        Form::Count,
        "The memory in bytes that this member may use, if that is less than the limits of its cgroups\n\
         and its machine. Set it where a limit applies that the member cannot see.",
    ),
    own(
        "value-cache-bytes",
        "0",
        Form::Count,
        "The most memory for caching the values that are on disk. If unset, whatever nothing else\n\
         needs.",
    ),
    own(
        "io",
        "auto",
        Form::OneOf(&["auto", "uring", "threads"]),
        "I/O backend for sockets and the WAL: 'uring' for io_uring, 'threads' for epoll with WAL writer\n\
         threads, 'auto' for io_uring where available.",
    ),
];

/// All flags except `--help` and `--version`, in `--help` order.
pub fn flags() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().chain(no_effect::FLAGS)
}

/// Looks up a flag by its current name or its name in older etcd releases.
pub fn find(name: &str) -> Option<&'static Flag> {
    let name = flag::current_name(name);
    flags().find(|flag| flag.name == name)
}
