//! The feature gates of etcd 3.7 and of etcd's main branch: `--feature-gates Name=true,Other=false`.
//! All are accepted, but few have an effect in cored.

use std::collections::BTreeMap;

use super::go;

/// A feature gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    pub name: &'static str,
    /// `ALPHA` or `BETA`.
    pub stage: &'static str,
    default: bool,
}

const fn alpha(name: &'static str) -> Feature {
    Feature { name, stage: "ALPHA", default: false }
}

const fn beta(name: &'static str, default: bool) -> Feature {
    Feature { name, stage: "BETA", default }
}

const ALL_ALPHA: &str = "AllAlpha";
const ALL_BETA: &str = "AllBeta";
/// Members compare their data after each compaction.
pub const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
/// A member compares its data with its peers before serving clients.
pub const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";

const FEATURES: [Feature; 12] = [
    alpha(ALL_ALPHA),
    beta(ALL_BETA, false),
    // Off by default in etcd, where it reads the whole store in one pass.
    Feature { name: COMPACT_HASH_CHECK, stage: "ALPHA", default: true },
    beta("FastLeaseKeepAlive", true),
    alpha(INITIAL_CORRUPT_CHECK),
    alpha("LeaseCheckpoint"),
    alpha("LeaseCheckpointPersist"),
    beta("NonBlockingDefrag", true),
    alpha("PriorityRequest"),
    alpha("SetMemberLocalAddr"),
    alpha("StopGRPCServiceOnDefrag"),
    beta("TxnModeWriteWithSharedBuffer", true),
];

/// The feature gates that were set explicitly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Features(BTreeMap<&'static str, bool>);

impl Features {
    /// Parses `--feature-gates`. Error texts match etcd's.
    pub(super) fn parse(text: &str) -> Result<Features, String> {
        let mut given = BTreeMap::new();
        for gate in text.split(',').filter(|gate| !gate.is_empty()) {
            let (name, value) = match gate.split_once('=') {
                Some((name, value)) => (name.trim(), value.trim()),
                None => return Err(format!("missing bool value for {}", gate.trim())),
            };
            let is_on = go::parse_bool(value)
                .map_err(|reason| format!("invalid value of {name}={value}, err: {reason}"))?;
            given.insert(name, is_on);
        }
        let mut features = Features::default();
        for (name, is_on) in given {
            let known = FEATURES.iter().find(|feature| feature.name == name);
            let known = known.ok_or_else(|| format!("unrecognized feature gate: {name}"))?;
            features.0.insert(known.name, is_on);
        }
        Ok(features)
    }

    /// Sets a gate unless `--feature-gates` already did.
    pub(super) fn set_unless_given(&mut self, name: &'static str, is_on: bool) {
        self.0.entry(name).or_insert(is_on);
    }

    /// Whether the gate is enabled. Panics if etcd has no such gate.
    pub fn has(&self, name: &str) -> bool {
        let feature = FEATURES.iter().find(|feature| feature.name == name);
        self.is_on(feature.expect("a feature of etcd"))
    }

    pub fn all(&self) -> impl Iterator<Item = (&'static Feature, bool)> {
        FEATURES.iter().map(|feature| (feature, self.is_on(feature)))
    }

    fn is_on(&self, feature: &Feature) -> bool {
        let all = if feature.stage == "ALPHA" { ALL_ALPHA } else { ALL_BETA };
        let given = self.0.get(feature.name).or(self.0.get(all));
        given.copied().unwrap_or(feature.default)
    }
}
