//! Counts live keys across all layers.
//!
//! The total is a sum over the layers. Each layer adds its own live keys, and subtracts those of
//! its keys that are live in the layers below, because those layers count them already.

use super::Store;
use super::layer::Layer;
use super::merge::LayerMerge;
use super::version::Version;
use crate::types::{KeyRange, Revision};

impl Store {
    /// The number of keys in `range` that are live at `at` (`None` means latest).
    ///
    /// O(log n + versions above `at`) or O(keys in the range), whichever is less.
    pub fn count(&self, range: &KeyRange, at: Option<Revision>) -> usize {
        let at = at.unwrap_or(Revision::MAX);
        self.count_within(range, at, usize::MAX).expect("there is no limit")
    }

    /// Like [`Store::count`], but returns `None` rather than read more than about `steps_max` keys
    /// or versions.
    pub fn count_within(&self, range: &KeyRange, at: Revision, steps_max: usize) -> Option<usize> {
        if let Some(key) = range.as_single() {
            return Some(usize::from(self.get_at(key, at).is_some()));
        }
        // The sum is negative only if a block is corrupt, since its keys are not counted.
        Some(usize::try_from(self.live_at(range, at, steps_max)?).unwrap_or(0))
    }

    /// Estimates how many keys [`Store::scan`] examines in `range`. At an old revision this
    /// includes keys that were not live then.
    ///
    /// O(log n) for the latest revision, O(keys in the range) for older ones.
    pub fn keys_read(&self, range: &KeyRange, at: Option<Revision>) -> usize {
        let Some(at) = at else { return self.count(range, None) };
        let mut keys = LayerMerge::new(self, range, false);
        std::iter::from_fn(|| keys.next(at)).count()
    }

    pub fn keys(&self) -> usize {
        self.count(&KeyRange::all(), None)
    }

    fn live_at(&self, range: &KeyRange, at: Revision, steps_max: usize) -> Option<i64> {
        if at >= self.floor() {
            let raised = self.active.live_delta_at(range, at, steps_max)?;
            return Some(raised + self.live_in_lower_layers(range));
        }
        if at < self.base.at() {
            return self.base.live_at(range, at, steps_max);
        }
        let parts = self.frozen_parts(range);
        parts.iter().try_fold(self.base.live(range), |live, part| {
            Some(live + part.layer.live_delta_at(&part.clip(range), at, steps_max / parts.len())?)
        })
    }

    fn live_in_lower_layers(&self, range: &KeyRange) -> i64 {
        let parts = self.frozen_parts(range).iter();
        let frozen: i64 = parts.map(|part| part.layer.live_delta(&part.clip(range))).sum();
        frozen + self.base.live(range)
    }
}

impl Layer {
    /// This layer's net contribution to the number of live keys in `range`.
    fn live_delta(&self, range: &KeyRange) -> i64 {
        let ranks = self.ranks(range);
        ranks.map_or(0, |(first, last)| {
            i64::from(last.live - first.live) - i64::from(last.below - first.below)
        })
    }

    /// Like [`Layer::live_delta`], at revision `at`, which must not be below this layer's
    /// revisions. Returns `None` if that takes more than `steps_max` steps.
    fn live_delta_at(&self, range: &KeyRange, at: Revision, steps_max: usize) -> Option<i64> {
        let latest = self.live_delta(range);
        if self.revisions.last().is_none_or(|(id, _)| id.0 <= at) {
            return Some(latest);
        }
        let Some((first, last)) = self.ranks(range) else { return Some(0) };
        let keys = (last.keys - first.keys) as usize;
        if let Some(change) = self.change_since(range, at, keys.min(steps_max)) {
            return Some(latest - change);
        }
        if keys > steps_max {
            return None;
        }
        let mut live = 0;
        self.visit(range, false, &mut |_, entry| {
            live += i64::from(self.is_live_at(entry.versions.at(at), entry.key()));
            true
        });
        Some(live - i64::from(last.below - first.below))
    }

    /// The net change in live keys in `range` caused by the versions above `at`, or `None` if there
    /// are more than `steps_max` of them.
    fn change_since(&self, range: &KeyRange, at: Revision, steps_max: usize) -> Option<i64> {
        let mut change = 0;
        let all = *range == KeyRange::all();
        for (step, (id, slot)) in self.revisions.between(at, Revision::MAX).enumerate() {
            if step > steps_max {
                return None;
            }
            let entry = self.slots.get(slot);
            if !all && !range.contains(entry.key()) {
                continue;
            }
            // Count a key only once, at its first version above `at`.
            let above = entry.versions.before((at.next(), 0));
            if entry.versions.get(above).map(Version::id) == Some(id) {
                let before = above.checked_sub(1).and_then(|at| entry.versions.get(at));
                let before = self.is_live_at(before, entry.key());
                change += i64::from(entry.is_live()) - i64::from(before);
            }
        }
        Some(change)
    }

    /// Whether `key` is live at `version`. If `version` is `None`, this layer had no version of the
    /// key yet, so the layers below decide.
    fn is_live_at(&self, version: Option<&Version>, key: &[u8]) -> bool {
        version.map_or_else(|| self.is_below(key), Version::is_live)
    }
}
