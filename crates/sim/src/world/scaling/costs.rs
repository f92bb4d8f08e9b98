//! Lists the checks of what checkpoints may cost: in work, disk space, memory and the clients' time.
//!
//! The random runs have too few keys to show such costs, and their faults would excuse most. Each of
//! these checks runs a fixed load instead, and panics if a bound is exceeded. They are tests, and
//! `sim --costs` runs them too, so that mutants can be measured against them.

use super::{amplification, files, layers, pacing, retention};

macro_rules! checks {
    ($($module:ident::$name:ident,)*) => {
        const CHECKS: &[fn()] = &[$($module::$name),*];

        #[cfg(test)]
        mod tests {
            $(#[test]
            fn $name() {
                super::$module::$name();
            })*
        }
    };
}

checks! {
    files::the_files_shrink_after_a_compaction,
    files::small_checkpoints_leave_a_bounded_number_of_deltas,
    files::the_files_of_replaced_blocks_and_deltas_are_deleted,
    files::the_scrub_finds_a_corrupt_delta_and_the_next_checkpoint_replaces_it,
    files::a_defragmentation_leaves_only_live_data,
    files::the_end_of_a_pinned_read_starts_no_checkpoint,
    pacing::saturated_writes_are_slowed_but_never_stopped,
    pacing::a_follower_with_a_late_build_keeps_up_while_it_has_memory,
    retention::a_short_absence_needs_no_copy_however_many_checkpoints_it_spans,
    retention::a_member_that_stays_away_costs_half_a_threshold_of_entries,
    retention::a_member_that_responds_but_takes_no_entries_costs_a_bounded_amount,
    retention::a_copy_that_a_checkpoint_overtakes_need_not_be_repeated,
    layers::a_reader_starts_no_checkpoint_and_the_balancer_waits_for_the_next_one,
    layers::a_follower_whose_checkpoints_are_rare_keeps_its_layers_bounded,
    layers::the_keys_spread_over_many_cores_without_a_checkpoint_even_while_they_are_written,
    amplification::background_work_per_written_byte_is_bounded_in_small_and_full_stores,
}

/// Runs one check. Consecutive seeds take the checks in turn.
pub fn check_costs(seed: u64) {
    CHECKS[(seed % CHECKS.len() as u64) as usize]();
}
