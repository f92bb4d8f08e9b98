//! Bounds the work of counting keys. The unit is a *step*, the cost of reading one key.

/// Checking whether this many keys are in a range costs about one step.
pub(super) const COMPARISONS_PER_STEP: usize = 4;

/// Deducts `cost` from the steps that a count has left. If they do not suffice, sets them to zero
/// and returns `None`.
pub(super) fn spend(steps: &mut usize, cost: usize) -> Option<()> {
    if cost > *steps {
        *steps = 0;
        return None;
    }
    *steps -= cost;
    Some(())
}
