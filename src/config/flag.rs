//! What the [table](super::table) says of each flag, and how a flag is found by its name.

use super::table::FLAGS;

/// Flags whose values are in no page, log line or error.
pub const SECRETS: &[&str] =
    &["discovery-password", "discovery-user", "follow-password", "follow-user"];

/// The format of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Any text.
    Text,
    /// One of these values.
    OneOf(&'static [&'static str]),
    /// Texts, separated by commas.
    List,
    /// `true` or `false`. Without a value it is `true`.
    Bool,
    /// An integer, not negative.
    Count,
    /// An integer.
    Number,
    /// A duration in Go's format: `1h30m`, `100ms`.
    Duration,
    /// URLs, separated by commas.
    Urls,
    /// URLs, separated by commas, or `*` for all.
    Origins,
    /// etcd's feature gates: `Name=true`, separated by commas.
    Gates,
}

/// What this server does with a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// etcd's flag, with etcd's meaning.
    Etcd,
    /// etcd's flag. It is accepted, but has no effect. Its help says why.
    NoEffect,
    /// A flag that etcd does not have.
    Own,
}

/// One flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    /// The default value.
    pub default: &'static str,
    /// The format of its value.
    pub form: Form,
    /// Whether the flag has an effect.
    pub support: Support,
    /// Its section in `--help`. Empty for flags without effect.
    pub section: &'static str,
    /// What the flag does, or why it has no effect.
    pub help: &'static str,
}

impl Flag {
    /// A value as it may be shown.
    #[must_use]
    pub fn shown<'a>(&self, value: &'a str) -> &'a str {
        if SECRETS.contains(&self.name) { "…" } else { value }
    }
}

/// The section of all flags that only cored has.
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

/// A flag for the move from another cluster.
pub(super) const fn follow(name: &'static str, help: &'static str) -> Flag {
    Flag { name, default: "", form: Form::Text, support: Support::Own, section: "Clustering", help }
}

/// `--follow-reads`.
pub(super) const FOLLOW_READS: Flag = Flag {
    default: "source",
    form: Form::OneOf(&["source", "local"]),
    ..follow(
        "follow-reads",
        "Who answers watches and serializable reads until then: the other cluster, or this member with its own data.",
    )
};

/// `allowed-cn` in `client-transport-security`. etcd has no flag for this key of the configuration file, so it is not in
/// the table.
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

/// The flag with this name, also by its name in older releases of etcd.
#[must_use]
pub fn find(name: &str) -> Option<&'static Flag> {
    let renamed = name.strip_prefix("experimental-");
    let name = renamed.filter(|renamed| ONCE_EXPERIMENTAL.contains(renamed)).unwrap_or(name);
    FLAGS.iter().find(|flag| flag.name == name)
}
