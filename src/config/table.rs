//! The table of all flags, of etcd and of cored. Command line, environment, configuration file and `--help` use it;
//! `check` reads the values.

use super::flag::{FOLLOW_READS, etcd, follow, no_effect, own};
pub use super::flag::{Flag, Form, Support, find};

const MEMBER: &str = "Member";
const CLUSTERING: &str = "Clustering";
const SECURITY: &str = "Security";
const AUTH: &str = "Auth";
const MONITORING: &str = "Profiling and Monitoring";
const LOGGING: &str = "Logging";
const FEATURES: &str = "Features";
const UNSAFE: &str = "Unsafe";

const FIXED: &str = "This cannot be configured here.";
const NO_BBOLT: &str = "There is no bbolt; every write is on the disk before it is acknowledged.";
const NOT_IN_BATCHES: &str = "History is removed in small steps between requests.";
const NOT_TIMED: &str = "Requests are timed as a whole: --warning-unary-request-duration.";
const GATE: &str = "A feature gate of etcd, by its name in etcd 3.5.";
pub(super) const NO_TRACES: &str =
    "No traces are exported; `coredctl slow` explains slow requests.";
/// The same text as in etcd.
const LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// All flags except `--help` and `--version`. Those with a section are in the order of `--help`.
pub const FLAGS: &[Flag] = &[
    etcd(
        MEMBER,
        "config-file",
        "",
        Form::Text,
        "Path to a file in YAML or JSON with the names of these flags as keys, as etcd reads it:\n\
         durations are whole nanoseconds. All other flags and variables are ignored then.",
    ),
    etcd(MEMBER, "name", "default", Form::Text, "Name of this member."),
    etcd(MEMBER, "data-dir", "${name}.etcd", Form::Text, "Path to the data directory."),
    etcd(
        MEMBER,
        "wal-dir",
        "",
        Form::Text,
        "Path to the directory of the logs, for instance on another disk.\n\
         Empty for 'member/wal' in the data directory.",
    ),
    etcd(
        MEMBER,
        "heartbeat-interval",
        "100",
        Form::Count,
        "Milliseconds between heartbeats. cored always uses a tenth of the election timeout.",
    ),
    etcd(
        MEMBER,
        "election-timeout",
        "1000",
        Form::Count,
        "Milliseconds without a heartbeat after which another member becomes leader; less than 1000 count\n\
         as 1000. Increase it if messages between members take longer than about 50 ms. A leader whose\n\
         process has ended is replaced at once.",
    ),
    etcd(
        MEMBER,
        "listen-peer-urls",
        "http://localhost:2380",
        Form::Urls,
        "URLs to listen on for other members.",
    ),
    etcd(
        MEMBER,
        "listen-client-urls",
        "http://localhost:2379",
        Form::Urls,
        "URLs to listen on for clients: gRPC, JSON, health and metrics.",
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
        "Bytes that keys, values and their history may take before the alarm NOSPACE is raised and\n\
         writes are refused; 0 for 2 GiB, negative for no limit.",
    ),
    etcd(
        MEMBER,
        "auto-compaction-mode",
        "periodic",
        Form::Text,
        "What --auto-compaction-retention counts: 'periodic' for time, 'revision' for revisions.",
    ),
    etcd(
        MEMBER,
        "auto-compaction-retention",
        "0",
        Form::Text,
        "How much history is kept: a time ('30m', '24h', or a number of hours), or a number of\n\
         revisions. 0 disables automatic compaction.",
    ),
    etcd(MEMBER, "max-txn-ops", "128", Form::Count, "Most operations that a transaction may have."),
    etcd(
        MEMBER,
        "max-request-bytes",
        "1572864",
        Form::Count,
        "Largest size of a client's request, in bytes.",
    ),
    etcd(
        MEMBER,
        "max-concurrent-streams",
        "4294967295",
        Form::Count,
        "Largest number of open streams on one connection (0 for no limit).",
    ),
    etcd(
        MEMBER,
        "grpc-keepalive-min-time",
        "5s",
        Form::Duration,
        "Shortest time between two pings of a client. Without open calls it is two hours. A client that pings more often loses its connection.",
    ),
    etcd(
        MEMBER,
        "grpc-keepalive-interval",
        "2h",
        Form::Duration,
        "Time between pings to a client (0 for none).",
    ),
    etcd(
        MEMBER,
        "grpc-keepalive-timeout",
        "20s",
        Form::Duration,
        "Time after which a client that does not answer a ping is disconnected (0 for never).",
    ),
    etcd(MEMBER, "socket-reuse-port", "false", Form::Bool, "Set SO_REUSEPORT on all listeners."),
    etcd(MEMBER, "enable-grpc-gateway", "true", Form::Bool, "Serve the JSON API under /v3/."),
    etcd(
        CLUSTERING,
        "initial-advertise-peer-urls",
        "http://localhost:2380",
        Form::Urls,
        "URLs at which other members reach this one. The member's ID is computed from them.",
    ),
    etcd(
        CLUSTERING,
        "initial-cluster",
        "",
        Form::Text,
        "The members of a new cluster, as 'name=url,…': their names and their\n\
         --initial-advertise-peer-urls. Empty for a single member. Used only at the first start.",
    ),
    etcd(
        CLUSTERING,
        "initial-cluster-state",
        "new",
        Form::OneOf(&["new", "existing"]),
        "Whether this member starts a new cluster: 'new' or 'existing'.",
    ),
    etcd(
        CLUSTERING,
        "initial-cluster-token",
        "etcd-cluster",
        Form::Text,
        "Gives clusters with the same URLs different IDs.",
    ),
    etcd(
        CLUSTERING,
        "discovery-srv",
        "",
        Form::Text,
        "Domain whose SRV records _etcd-server-ssl._tcp and _etcd-server._tcp name the members of a new\n\
         cluster, instead of --initial-cluster.",
    ),
    etcd(
        CLUSTERING,
        "discovery-srv-name",
        "",
        Form::Text,
        "Ending of the names of these records: _etcd-server-NAME._tcp.",
    ),
    etcd(
        CLUSTERING,
        "discovery-endpoints",
        "",
        Form::List,
        "Members of another cluster, the discovery service, where those of a new cluster find each other.\n\
         It needs --discovery-token.",
    ),
    etcd(CLUSTERING, "discovery-token", "", Form::Text, "Name of the new cluster there."),
    etcd(CLUSTERING, "discovery-dial-timeout", "2s", Form::Duration, "Time to connect there."),
    etcd(CLUSTERING, "discovery-request-timeout", "5s", Form::Duration, "Time for a request."),
    etcd(CLUSTERING, "discovery-keepalive-time", "2s", Form::Duration, "Time between pings."),
    etcd(CLUSTERING, "discovery-keepalive-timeout", "6s", Form::Duration, "Time to answer one."),
    etcd(
        CLUSTERING,
        "discovery-insecure-transport",
        "true",
        Form::Bool,
        "If false, --discovery-endpoints without http:// or https:// are reached over TLS.",
    ),
    etcd(
        CLUSTERING,
        "discovery-insecure-skip-tls-verify",
        "false",
        Form::Bool,
        "Do not verify the certificate of the discovery service.",
    ),
    etcd(CLUSTERING, "discovery-cert", "", Form::Text, "Path to a certificate for the service."),
    etcd(CLUSTERING, "discovery-key", "", Form::Text, "Path to the key of --discovery-cert."),
    etcd(CLUSTERING, "discovery-cacert", "", Form::Text, "Path to the CA certificates for it."),
    etcd(CLUSTERING, "discovery-user", "", Form::Text, "Its user, as NAME or NAME:PASSWORD."),
    etcd(CLUSTERING, "discovery-password", "", Form::Text, "Password of --discovery-user."),
    follow("follow", "Endpoints of a cluster that a new one follows until it takes over."),
    follow("follow-cacert", "Path to the CA certificates for it."),
    follow("follow-cert", "Path to a certificate for it."),
    follow("follow-key", "Path to the key of --follow-cert."),
    follow("follow-user", "Its user with the role root, as NAME or NAME:PASSWORD."),
    follow("follow-password", "Password of --follow-user."),
    FOLLOW_READS,
    etcd(
        CLUSTERING,
        "advertise-client-urls",
        "http://localhost:2379",
        Form::Urls,
        "URLs that are published to clients. Required when --listen-client-urls is given.",
    ),
    etcd(SECURITY, "cert-file", "", Form::Text, "Path to the server's certificate for clients."),
    etcd(SECURITY, "key-file", "", Form::Text, "Path to the key of --cert-file."),
    etcd(
        SECURITY,
        "client-cert-auth",
        "false",
        Form::Bool,
        "Require a certificate from clients. Its common name is the name of the user.",
    ),
    etcd(
        SECURITY,
        "trusted-ca-file",
        "",
        Form::Text,
        "Path to the CA certificates for clients. Clients need a certificate then.",
    ),
    etcd(
        SECURITY,
        "client-crl-file",
        "",
        Form::Text,
        "Path to the list of revoked certificates of clients.",
    ),
    etcd(
        SECURITY,
        "client-cert-allowed-hostname",
        "",
        Form::List,
        "The certificate of a client must be valid for one of these hosts. Empty for all.",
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
        "Make a self-signed certificate for clients at the first start.",
    ),
    etcd(
        SECURITY,
        "peer-cert-file",
        "",
        Form::Text,
        "Path to the certificate that other members are shown. It counts for https:// URLs.",
    ),
    etcd(SECURITY, "peer-key-file", "", Form::Text, "Path to the key of --peer-cert-file."),
    etcd(SECURITY, "peer-client-cert-auth", "false", Form::Bool, "Members need a certificate."),
    etcd(
        SECURITY,
        "peer-trusted-ca-file",
        "",
        Form::Text,
        "Path to the CA certificates for members.",
    ),
    etcd(
        SECURITY,
        "peer-crl-file",
        "",
        Form::Text,
        "Path to the list of revoked certificates of members.",
    ),
    etcd(
        SECURITY,
        "peer-cert-allowed-cn",
        "",
        Form::List,
        "The certificate of a member must have one of these common names. Empty for all.",
    ),
    etcd(
        SECURITY,
        "peer-cert-allowed-hostname",
        "",
        Form::List,
        "The certificate of a member must be valid for one of these hosts. Empty for all.",
    ),
    etcd(
        SECURITY,
        "peer-client-cert-file",
        "",
        Form::Text,
        "Path to the certificate for connections to other members. Empty for --peer-cert-file.",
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
        "Make a self-signed certificate for other members at the first start.",
    ),
    etcd(
        SECURITY,
        "peer-skip-client-san-verification",
        "false",
        Form::Bool,
        "A member may connect from an address that its certificate does not name.",
    ),
    etcd(
        SECURITY,
        "self-signed-cert-validity",
        "1",
        Form::Count,
        "Years for which the certificates of --auto-tls and --peer-auto-tls are valid.",
    ),
    etcd(
        SECURITY,
        "cipher-suites",
        "",
        Form::List,
        "Cipher suites for TLS 1.2, by their names in Go. Empty for all that are secure.",
    ),
    etcd(
        SECURITY,
        "cors",
        "*",
        Form::Origins,
        "Origins of web pages that may read answers of the JSON gateway and of HTTP pages, as URLs with a port.",
    ),
    etcd(
        SECURITY,
        "host-whitelist",
        "*",
        Form::Text,
        "Names and addresses by which clients may call the JSON gateway and HTTP pages, separated by commas.\n\
         Not for gRPC and TLS. It protects users of browsers from pages whose names point to this member.",
    ),
    etcd(SECURITY, "tls-min-version", "TLS1.2", Form::Text, "Lowest version: TLS1.2 or TLS1.3."),
    etcd(
        SECURITY,
        "tls-max-version",
        "",
        Form::Text,
        "The highest version: TLS1.2 or TLS1.3. Empty for no limit.",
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
        "Content of /metrics: 'basic', or 'extensive' with the durations of calls.",
    ),
    etcd(
        AUTH,
        "auth-token",
        "simple",
        Form::Text,
        "The tokens that clients get when they log in: 'simple' for random ones that this member stores, or\n\
         'jwt,sign-method=ES256,pub-key=FILE,priv-key=FILE,ttl=5m' for signed ones. Methods: RS, PS, ES and\n\
         HS with 256, 384 or 512, and EdDSA.",
    ),
    etcd(
        AUTH,
        "auth-token-ttl",
        "300",
        Form::Count,
        "Seconds without use after which a simple token expires.",
    ),
    etcd(
        AUTH,
        "bcrypt-cost",
        "10",
        Form::Count,
        "Cost of hashing a password, from 4 to 31. Each step doubles the time of a login.",
    ),
    etcd(LOGGING, "logger", "zap", Form::Text, "Only 'zap'."),
    etcd(
        LOGGING,
        "log-outputs",
        "default",
        Form::List,
        "Where to log: 'stderr' (also as 'default'), 'stdout', or paths of files.",
    ),
    etcd(
        LOGGING,
        "log-level",
        "info",
        Form::Text,
        "The lowest level to log: debug, info, warn, error, panic or fatal.",
    ),
    etcd(LOGGING, "log-format", "json", Form::Text, "Format of the lines: 'json' or 'console'."),
    etcd(LOGGING, "enable-log-rotation", "false", Form::Bool, "Rotate the file in --log-outputs."),
    etcd(
        LOGGING,
        "log-rotation-config-json",
        LOG_ROTATION,
        Form::Text,
        "A file is rotated at maxsize MiB. Rotated files are kept for maxage days, and at most maxbackups\n\
         of them (0 for no limit). Their names have the time in UTC unless localtime; compress uses gzip.",
    ),
    etcd(
        FEATURES,
        "watch-progress-notify-interval",
        "10m",
        Form::Duration,
        "Time between progress notifications to watchers that have requested them.",
    ),
    etcd(
        FEATURES,
        "warning-unary-request-duration",
        "300ms",
        Form::Duration,
        "A request that takes longer is logged, at most ten for each core and second.",
    ),
    etcd(
        FEATURES,
        "enable-pprof",
        "false",
        Form::Bool,
        "Offer CPU profiles at /debug/pprof/profile, for 'go tool pprof'.",
    ),
    etcd(
        FEATURES,
        "corrupt-check-time",
        "0s",
        Form::Duration,
        "Time between two comparisons of the data of all members, which the leader makes. 0 for none.",
    ),
    etcd(
        FEATURES,
        "compact-hash-check-time",
        "1m",
        Form::Duration,
        "Time between two checks whether the history was compacted. If it was, the leader compares the\n\
         data of all members at that revision, with less than 1 % of a core. The feature gate\n\
         CompactHashCheck=false turns that off.",
    ),
    etcd(
        FEATURES,
        "feature-gates",
        "",
        Form::Gates,
        "Features of etcd to turn on or off: 'Name=true,Other=false'. These have an effect:\n\
         CompactHashCheck, see above; InitialCorruptCheck: a member of a cluster compares its data with\n\
         the others before it accepts clients, and ends if there is a difference; AllAlpha: both.",
    ),
    etcd(
        FEATURES,
        "experimental-initial-corrupt-check",
        "false",
        Form::Bool,
        "The older name of the feature gate InitialCorruptCheck.",
    ),
    etcd(
        FEATURES,
        "experimental-compact-hash-check-enabled",
        "true",
        Form::Bool,
        "The older name of the feature gate CompactHashCheck.",
    ),
    etcd(
        UNSAFE,
        "force-new-cluster",
        "false",
        Form::Bool,
        "Go on without all other members, with the data of this one. Only if the cluster has lost its\n\
         majority for good. Leave the flag out after that: each start with it removes the others again.",
    ),
    own(
        "cores",
        "0",
        Form::Count,
        "Number of cores to use, each with a thread and a log; 0 for all that this process may use. Only\n\
         with all of them is each thread pinned to its CPU.",
    ),
    own(
        "lanes",
        "0",
        Form::Count,
        "Number of Raft groups that share the keys. It cannot change after the first start. 0 for the\n\
         default: a new single member gets one for each core, at most 16, a new cluster 8.",
    ),
    own(
        "checkpoint-wal-bytes",
        "268435456",
        Form::Count,
        "A checkpoint is made after this many bytes of log, or when new data needs an eighth of the\n\
         memory. Without the flag, the limit is lower for a small store and higher for a large one.",
    ),
    own(
        "io",
        "auto",
        Form::OneOf(&["auto", "uring", "threads", "epoll+uring"]),
        "I/O for sockets and logs: 'uring' for io_uring, 'threads' for epoll and threads that write the\n\
         logs, 'auto' for io_uring if the machine allows it. ('epoll+uring', epoll for sockets and\n\
         io_uring for the logs, is for measurements.)",
    ),
    own(
        "spin",
        "0s",
        Form::Duration,
        "Time that an idle core polls for work before it sleeps. If no other process uses the CPUs, 50us\n\
         makes requests that involve several cores faster, but uses more CPU. If the CPUs are shared,\n\
         requests become slower. Only with io_uring.",
    ),
    no_effect("initial-election-tick-advance", "true", Form::Bool, FIXED),
    no_effect("strict-reconfig-check", "true", Form::Bool, FIXED),
    no_effect("pre-vote", "true", Form::Bool, FIXED),
    no_effect("raft-read-timeout", "5s", Form::Duration, FIXED),
    no_effect("raft-write-timeout", "5s", Form::Duration, FIXED),
    no_effect("snapshot-catchup-entries", "5000", Form::Count, FIXED),
    no_effect("max-learners", "1", Form::Number, FIXED),
    no_effect("downgrade-check-time", "5s", Form::Duration, FIXED),
    no_effect(
        "snapshot-count",
        "10000",
        Form::Count,
        "Checkpoints depend on the size of the log: --checkpoint-wal-bytes.",
    ),
    no_effect("max-snapshots", "5", Form::Count, "Checkpoints are removed as soon as possible."),
    no_effect("max-wals", "5", Form::Count, "Logs are removed as soon as possible."),
    no_effect(
        "unsafe-no-fsync",
        "false",
        Form::Bool,
        "Every write is on the disk before it is acknowledged.",
    ),
    no_effect("backend-bbolt-freelist-type", "map", Form::Text, NO_BBOLT),
    no_effect("backend-batch-interval", "0s", Form::Duration, NO_BBOLT),
    no_effect("backend-batch-limit", "0", Form::Number, NO_BBOLT),
    no_effect("bootstrap-defrag-threshold-megabytes", "0", Form::Count, NO_BBOLT),
    no_effect("compaction-batch-limit", "1000", Form::Number, NOT_IN_BATCHES),
    no_effect("compaction-sleep-interval", "10ms", Form::Duration, NOT_IN_BATCHES),
    no_effect(
        "memory-mlock",
        "false",
        Form::Bool,
        "The kernel decides which pages stay in memory.",
    ),
    no_effect("discovery-fallback", "exit", Form::OneOf(&["exit", "proxy"]), "There is no proxy."),
    no_effect("socket-reuse-address", "false", Form::Bool, "It is always on."),
    no_effect("warning-apply-duration", "100ms", Form::Duration, NOT_TIMED),
    no_effect(
        "v2-deprecation",
        "write-only",
        Form::OneOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
        "There is no v2 store.",
    ),
    no_effect(
        "experimental-wait-cluster-ready-timeout",
        "5s",
        Form::Duration,
        "Clients can connect at once; their requests wait for the cluster.",
    ),
    no_effect("experimental-enable-lease-checkpoint", "false", Form::Bool, GATE),
    no_effect("experimental-enable-lease-checkpoint-persist", "false", Form::Bool, GATE),
    no_effect("experimental-stop-grpc-service-on-defrag", "false", Form::Bool, GATE),
    no_effect("experimental-txn-mode-write-with-shared-buffer", "true", Form::Bool, GATE),
    no_effect("enable-distributed-tracing", "false", Form::Bool, NO_TRACES),
    no_effect("distributed-tracing-address", "localhost:4317", Form::Text, NO_TRACES),
    no_effect("distributed-tracing-service-name", "etcd", Form::Text, NO_TRACES),
    no_effect("distributed-tracing-instance-id", "", Form::Text, NO_TRACES),
    no_effect("distributed-tracing-sampling-rate", "0", Form::Number, NO_TRACES),
];
