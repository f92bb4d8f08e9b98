//! The mutants that the simulation does not find, each with the reason. Any other one that survives
//! fails the test.

pub const SURVIVORS: &[(&str, &str)] = &[
    (
        "a search of leases ignores a move",
        "Only a search that takes several turns can be overtaken by a hand-over, and the simulated \
         clients have too few leases for that. \
         `a_renewal_finds_a_forbidden_key_at_every_step_of_its_move` tests it.",
    ),
    (
        "a new member is removed by a membership from before it was added",
        "The transport is a second guard. A member rejects connections from a peer that it does not \
     know, and in the handshake only the side with the newer membership sends it, so an older one \
     no longer reaches a new member. Both guards stay: the engine exits on this message, and must \
     not depend on who can send it. \
     `a_new_member_is_not_removed_by_a_membership_from_before_it_was_added` tests the engine's.",
    ),
    (
        "an admitted member gets a vote before it has started",
        "The round before each membership change is a second guard: a member that has not started \
         cannot respond in it. Both stay, because only this one gives `member promote` etcd's \
         error. `a_learner_without_entries_is_not_promoted_however_short_the_log_is` tests it.",
    ),
    (
        "startup trusts an identity file that is not durable yet",
        "Opening the checkpoints syncs the same directory just before. Both syncs stay: each \
         module makes durable what it relies on, for one system call per startup.",
    ),
    (
        "a voter without a leader never tells its peers of a new address",
        "The handshake is a second guard: it passes the newer membership on whenever a connection \
         is made, and a member that moves has to reconnect. Both stay, because the handshake does \
         nothing for a connection that is older than the membership. \
         `a_voter_without_a_leader_sends_its_membership` tests the engine's.",
    ),
    (
        "the handshake does not tell a removed member that has logged its own removal",
        "The state is too rare: the member must learn from Raft that its removal is committed, \
         although the leader stops sending to it then, and must also miss the notice that follows. \
         `a_member_that_has_logged_its_own_removal_is_still_told` tests it.",
    ),
    (
        "a member that declines a checkpoint acknowledges entries that may conflict",
        "The state is too rare: a member that is offered a checkpoint, and turns out not to need \
         it, must also have uncommitted entries of an older leader. The model of the logs would \
         notice. `a_member_that_declines_a_checkpoint_acknowledges_only_committed_entries` tests it.",
    ),
    (
        "a checkpoint older than the own one is installed",
        "The state is rare, and found from some first seeds only: a member must ask for a \
         checkpoint while its own is newer than the peer's. \
         `a_checkpoint_is_never_replaced_by_an_older_one` tests it.",
    ),
    (
        "a registration in progress keeps events above the watermark when an epoch ends",
        "The state is too rare: a watcher must be registered in one shard but not in another when \
         the leader steps down, and the first must have returned a write that then becomes void. \
         `a_registration_that_spans_the_barrier_drops_events_above_the_watermark` tests it.",
    ),
    (
        "a deposed member keeps a lane under a later leader's membership",
        "It takes five voters, of which two are removed while the winner of an election is paused. \
         `a_deposed_member_commits_nothing_in_its_other_lanes_under_a_newer_quorum` tests it.",
    ),
    (
        "a deposed leader fetches entries of a later term",
        "The state is rare, and found from some first seeds only: the winner of lane 0 must be \
         deposed while it fetches, and a delayed vote must then arrive. \
         `entries_of_a_later_term_are_not_fetched` tests it.",
    ),
    (
        "a member ignores the term of a copied checkpoint",
        "It takes five voters, and a leader that is deposed before its epoch begins, and that then \
         reaches a member which has just copied a checkpoint. \
         `a_member_that_has_copied_a_checkpoint_rejects_a_leader_that_lacks_its_entries` tests it.",
    ),
    (
        "a watch request overtakes deferred ones",
        "The state is too rare: a client with a deferred request must have read only a part of its \
         backlog when it sends the next one. The order of the responses would show it.",
    ),
    (
        "the results of threads are used in the order of their completion",
        "The simulation has one thread, which runs the tasks of a build in their order. \
         `results_are_in_the_order_of_their_tasks_whichever_finishes_first` tests it.",
    ),
    (
        "a build uses one thread",
        "The simulation chooses the threads of a build itself, because its load is too light for \
         the engine to ask for more. `a_build_gets_the_threads_that_the_member_has_chosen` tests it.",
    ),
    (
        "a full disk takes a first delta",
        "A simulated disk fails a call as full, but always reports ample free space to a build. \
         `a_disk_without_room_for_the_blocks_takes_another_delta` tests it.",
    ),
    (
        "blocks that do not fit are written instead of a delta",
        "As for the first delta on a full disk, and with the same test.",
    ),
    (
        "a build starts over if only its manifest finds no room",
        "Starting over is correct, and fails only on a disk that stays full, which a simulated one \
         does not. `a_delta_is_merged_in_steps_and_stays_a_delta_if_the_disk_is_full_at_any_later_point` \
         tests it.",
    ),
    (
        "a disk that may be full starts no checkpoint",
        "The simulation tells the engine whether a disk is full, without measuring its files. \
         `a_disk_that_may_be_full_starts_a_checkpoint_and_delays_writes_but_rejects_none` tests it.",
    ),
    (
        "a build drops a report of corruption that arrives during it",
        "The scrub is a second guard: it reports the file again in its next pass. Both stay, \
         because that can take ten minutes. \
         `corruption_that_is_found_during_a_build_is_repaired_by_the_next` tests it.",
    ),
    (
        "a partial checkpoint is copied",
        "The state is rare: a simulated build takes its steps in quick succession, and a request \
         for a copy must arrive between two of them. \
         `a_build_in_steps_frees_the_old_blocks_and_survives_a_failure_at_any_point` tests it.",
    ),
    (
        "a revocation is denied because of an uncommitted key",
        "The state is rare, and was found once by fresh seeds: the write that attaches a forbidden key \
         must be lost after the denial. \
         `a_revocation_is_denied_only_once_the_forbidden_key_is_committed` tests it.",
    ),
    (
        "a renewal is denied because of an uncommitted key",
        "As for a revocation. `a_renewal_is_denied_only_once_the_forbidden_key_is_committed` tests it.",
    ),
    (
        "a write is admitted by an incomplete count of its prefix",
        "A simulated store is so small that its keys are counted in one turn. \
         `writes_that_grow_a_prefix_wait_until_its_keys_are_counted` tests it.",
    ),
    (
        "a removed member exits at the first notice",
        "The state is rare: the only voter that knows of the removal must fail while the others \
         still need the removed one's vote. \
         `a_removed_member_exits_only_once_every_quorum_knows_of_its_removal` tests it.",
    ),
    (
        "the term of a checkpoint is not logged",
        "The state is rare, and was found once by fresh seeds: a checkpoint from the middle of an \
         election must be replaced by a copy with a lower term. \
         `a_member_that_has_copied_a_checkpoint_rejects_a_leader_that_lacks_its_entries` tests it.",
    ),
    (
        "a member exits before its last rejections have arrived",
        "The state is rare, and was found once by fresh seeds: a forwarded request must arrive in the \
         last turn of a shutdown. \
         `a_member_may_exit_once_every_core_of_every_peer_has_acknowledged_twice` tests it.",
    ),
    (
        "the entries for a new member are retained only from the next tick",
        "The new member then copies a checkpoint once more, which is slow but correct. \
         `entries_are_retained_for_a_new_member_from_the_moment_it_is_added` tests it.",
    ),
    (
        "throttled writes stay queued during a leadership transfer",
        "The runs that transfer the leadership have too little load to throttle writes. \
         `throttled_writes_complete_before_a_leadership_transfer` tests it.",
    ),
    (
        "growth is measured only on ticks",
        "The simulated clients write too little between two ticks to exceed a budget. \
         `clients_get_an_even_rate_that_keeps_the_builds_busy_on_any_number_of_cores` tests it.",
    ),
    (
        "a follower accepts large entries while it replays its logs",
        "The state is rare, and was found once by fresh seeds: a follower at its limit must restart \
         several times under load. `a_follower_accepts_no_more_than_it_can_start_with` tests it.",
    ),
    (
        "a delta is written before the cluster version allows it",
        "Only the cluster version 0.7 forbids deltas, and the simulated members are of later \
         releases. `unchanged_blocks_are_referenced_instead_of_copied` tests it.",
    ),
    (
        "a manifest has a term before the cluster version allows it",
        "Only members of 0.7 cannot read the term, and they cannot connect to this release. The rule \
         matters if a leader of 0.8 downgrades the cluster while a member runs this release.",
    ),
    (
        "the deltas stay after a downgrade",
        "Only a downgrade to 0.7 ends the deltas, and the simulated operator returns to a later \
         release. `a_defragmentation_a_corrupt_file_and_an_older_format_end_the_deltas` tests it.",
    ),
    (
        "a canceled downgrade counts as complete",
        "The simulated operator never cancels a downgrade. \
         `a_canceled_downgrade_still_converts_the_members_data` tests it.",
    ),
    (
        "a checkpoint in the newer format is sent to the older release",
        "The state is rare: a member must run the older release and need a copy, while its peer has \
         not yet rewritten its checkpoint for the downgrade. \
         `a_member_of_the_older_release_waits_for_a_checkpoint_in_its_format` tests it.",
    ),
    (
        "a leader that is elected again remembers its void compaction",
        "The state is rare: a leader must lose a compaction with its epoch, lead again without a \
         restart, and then be asked for a compaction up to that revision. \
         `a_compaction_that_is_lost_with_its_epoch_can_be_repeated` tests it.",
    ),
];

pub fn explanation(name: &str) -> Option<&'static str> {
    SURVIVORS.iter().find(|(survivor, _)| *survivor == name).map(|(_, why)| *why)
}
