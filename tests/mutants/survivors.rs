//! The mutants that the simulation does not find, each with the reason. Any other one that survives
//! fails the test.

pub const SURVIVORS: &[(&str, &str)] = &[
    (
        "a new member is removed by a membership from before it was added",
        "The transport is a second guard. A member rejects connections from a peer that it does not \
     know, and in the handshake only the side with the newer membership sends it, so an older one \
     no longer reaches a new member. Both guards stay: the engine exits on this message, and must \
     not depend on who can send it. \
     `a_new_member_is_not_removed_by_a_membership_from_before_it_was_added` tests the engine's.",
    ),
    (
        "startup trusts an identity file that is not durable yet",
        "Opening the checkpoints syncs the same directory just before. Both syncs stay: each module makes \
 durable what it relies on, for one system call per startup.",
    ),
];

pub fn explanation(name: &str) -> Option<&'static str> {
    SURVIVORS.iter().find(|(survivor, _)| *survivor == name).map(|(_, why)| *why)
}
