//! The row type of the flag [table](super::table), its constructors, and the former names of flags.

/// Flags whose values must never appear in HTTP responses, logs or errors.
pub const SECRETS: &[&str] =
    &["discovery-password", "discovery-user", "follow-password", "follow-user"];

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Text,
    OneOf(&'static [&'static str]),
    /// Comma-separated strings.
    List,
    Bool,
    /// A non-negative integer.
    Count,
    Number,
    /// A duration in Go's format, or with days: `1h30m`, `100ms`, `7d`.
    Duration,
    /// A count of seconds, or a duration.
    Seconds,
    /// Comma-separated URLs.
    Urls,
    /// Comma-separated URLs, or `*` for all.
    Origins,
    /// Comma-separated feature gates: `Name=true`.
    Gates,
}

/// How cored supports a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// An etcd flag with the same meaning.
    Etcd,
    /// An etcd flag that is accepted but has no effect. Its help text says why.
    NoEffect,
    /// A cored-only flag.
    Own,
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub default: &'static str,
    pub form: Form,
    pub support: Support,
    /// The `--help` section. Empty for flags with no effect.
    pub section: &'static str,
    /// What the flag does, or why it has no effect.
    pub help: &'static str,
}

impl Flag {
    /// Returns `value`, redacted if this flag is a secret or has key prefixes.
    pub fn shown<'a>(&self, value: &'a str) -> &'a str {
        if SECRETS.contains(&self.name) || self.name == AUDIT_PREFIXES.name { "…" } else { value }
    }
}

/// The `--help` section for cored-only flags.
const CORES: &str = "Cores";

pub(super) const fn etcd(
    section: &'static str,
    name: &'static str,
    default: &'static str,
    form: Form,
    help: &'static str,
) -> Flag {
    Flag { name, default, form, support: Support::Etcd, section, help }
}

pub(super) const fn no_effect(
    name: &'static str,
    default: &'static str,
    form: Form,
    why: &'static str,
) -> Flag {
    Flag { name, default, form, support: Support::NoEffect, section: "", help: why }
}

/// A flag for migrating from another cluster.
pub(super) const fn follow(name: &'static str, help: &'static str) -> Flag {
    Flag { name, default: "", form: Form::Text, support: Support::Own, section: "Clustering", help }
}

pub(super) const AUDIT_LOG: Flag = Flag {
    section: "Logging",
    ..follow(
        "audit-log",
        "Path of a file for one JSON line per administrative call, failed authentication and denied\n\
         permission. It is rotated at 100 MiB and 10 files are kept, unless --enable-log-rotation is set.",
    )
};

pub(super) const AUDIT_PREFIXES: Flag = Flag {
    form: Form::List,
    name: "audit-prefixes",
    help: "Key prefixes whose reads and writes are also written to --audit-log.",
    ..AUDIT_LOG
};

/// `allowed-cn` in `client-transport-security`. etcd has no flag for this configuration key, so it
/// is not in the table.
pub(super) const CLIENT_ALLOWED_CN: Flag = etcd("", "client-cert-allowed-cn", "", Form::List, "");

pub(super) const fn own(
    name: &'static str,
    default: &'static str,
    form: Form,
    help: &'static str,
) -> Flag {
    Flag { name, default, form, support: Support::Own, section: CORES, help }
}

/// Flags that had the prefix `experimental-` in etcd 3.5 and 3.6.
const ONCE_EXPERIMENTAL: &[&str] = &[
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// Translates a flag's name in older etcd releases. Any other name is returned unchanged.
pub(super) fn current_name(name: &str) -> &str {
    match name.strip_prefix("experimental-") {
        Some(renamed) if ONCE_EXPERIMENTAL.contains(&renamed) => renamed,
        _ => name,
    }
}
