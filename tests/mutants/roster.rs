//! Mutants of `--membership auto`.

use super::table::Mutant;

/// Detected when disks are wiped and rosters applied.
pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "an applicant takes a silent peer for an empty one",
        rule: "R18",
        file: "crates/handshake/src/init.rs",
        replace: "if !pending.is_empty() {",
        with: "if false {",
    },
    Mutant {
        name: "an applicant takes a member for an empty peer",
        rule: "R18",
        file: "crates/handshake/src/init.rs",
        replace: "PeerState::Member { cluster } => return Err(exists(cluster)),",
        with: "PeerState::Member { .. } => {}",
    },
    Mutant {
        name: "a wiped member returns with its old ID",
        rule: "R18",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "probe(\"a member that has lost its data is replaced\");",
        with: "let mut same = (*current).clone(); same.directory_ids.insert(old, directory_id); if true { return self.log(core, same); }",
    },
    Mutant {
        name: "an admitted applicant is replaced again",
        rule: "R18",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "if *recorded == directory_id => return",
        with: "if *recorded == 0 => return",
    },
    Mutant {
        name: "an applicant is admitted during another change",
        rule: "R18",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "|| self.pending_lanes > 0\n",
        with: "\n",
    },
    Mutant {
        name: "a replacement votes immediately",
        rule: "R18",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "joining.push(new.id);",
        with: "",
    },
    Mutant {
        name: "members leave before the roster's have joined",
        rule: "R18",
        file: "crates/engine/src/engine/members/roster.rs",
        replace: "if !staying.iter().all(has_joined) {",
        with: "if leaving.is_empty() && !staying.iter().all(has_joined) {",
    },
    Mutant {
        name: "a silent member is removed",
        rule: "R18",
        file: "crates/engine/src/engine/members/roster.rs",
        replace: "    if core.control.roster.is_empty() {\n        return None;",
        with: "    if core.control.roster.is_empty() {\n        return core.members.others().find(|id| core.lanes[0].is_silent(*id)).map(Step::Remove);",
    },
    Mutant {
        name: "a roster removes a responsive member before a silent one",
        rule: "R18",
        file: "crates/engine/src/engine/members/roster.rs",
        replace: "(has_responded(*id), *id == own)",
        with: "(*id == own, !has_responded(*id))",
    },
    Mutant {
        name: "a roster removes a member before a quorum of the others has responded",
        rule: "R18",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "if !is_quorum(&Voters::from(&changed).voters, has_responded) {",
        with: "if false {",
    },
    Mutant {
        name: "a checkpoint forgets the roster",
        rule: "R18",
        file: "crates/engine/src/control_state/mod.rs",
        replace: "if !self.roster.is_empty() {",
        with: "if false {",
    },
    Mutant {
        name: "an admitted member gets a vote before it has started",
        rule: "R18",
        file: "crates/engine/src/lane/mod.rs",
        replace: "matched > 0 && ",
        with: "",
    },
];
