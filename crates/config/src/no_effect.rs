//! The etcd flags that are accepted but have no effect, each with the reason.

use super::flag::{Flag, Form, no_effect};

const FIXED: &str = "Not configurable in cored.";
const NO_BBOLT: &str = "cored has no bbolt; every write is on disk before it is acknowledged.";
const NOT_IN_BATCHES: &str = "History is compacted incrementally between requests.";
const NOT_TIMED: &str = "Only whole requests are timed; see --warning-unary-request-duration.";
const GATE: &str = "The etcd 3.5 name of a feature gate that has no effect.";
pub(super) const NO_TRACES: &str =
    "No traces are exported; `coredctl slow` explains slow requests.";

pub(super) const FLAGS: &[Flag] = &[
    no_effect("initial-election-tick-advance", "true", Form::Bool, FIXED),
    no_effect("strict-reconfig-check", "true", Form::Bool, FIXED),
    no_effect("pre-vote", "true", Form::Bool, FIXED),
    no_effect("raft-read-timeout", "5s", Form::Duration, FIXED),
    no_effect("raft-write-timeout", "5s", Form::Duration, FIXED),
    no_effect("snapshot-catchup-entries", "5000", Form::Count, FIXED),
    no_effect("max-learners", "1", Form::Number, "A cluster can have one learner."),
    no_effect("downgrade-check-time", "5s", Form::Duration, FIXED),
    no_effect(
        "snapshot-count",
        "10000",
        Form::Count,
        "Checkpoints are triggered by WAL size; see --checkpoint-wal-bytes.",
    ),
    no_effect("max-snapshots", "5", Form::Count, "Checkpoints are removed as soon as possible."),
    no_effect("max-wals", "5", Form::Count, "WAL files are removed as soon as possible."),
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
    no_effect("memory-mlock", "false", Form::Bool, "The kernel decides which pages stay resident."),
    no_effect("discovery-fallback", "exit", Form::OneOf(&["exit", "proxy"]), "There is no proxy."),
    no_effect("socket-reuse-address", "false", Form::Bool, "Always enabled."),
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
        "Clients can connect immediately; their requests wait for the cluster.",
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
