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
];

pub fn explanation(name: &str) -> Option<&'static str> {
    SURVIVORS.iter().find(|(survivor, _)| *survivor == name).map(|(_, why)| *why)
}
