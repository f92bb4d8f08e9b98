//! A cluster, its standby and its archiver, while impostors take their addresses. `docs/proof.md`
//! describes the test and its environment variables.
//!
//! Each round of the test starts everything anew, and takes each [`Action`] once. Its seed decides
//! their order and their details, but not the timing of the processes. After each action,
//! everything must work again.

mod archive;
mod faults;
mod history;
mod host;
mod rivals;
mod stranger;
mod visit;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use cored_random::Random;

use crate::common::count;
use crate::common::wait::{Period, Stopwatch};
use visit::Impostor;
use world::World;

/// The seed of the short run. It has `jwt` tokens, a standby of one member, and two strangers.
const SEED: u64 = 61;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    NoStrangerIsServed,
    NoCopyIsDestroyed,
    NoCopyIsMixed,
    VerifiedRestoresExactly,
    NoSecondCluster,
    /// A wait has timed out, or the test cannot continue for another reason.
    EverythingRecovers,
}

struct Violation {
    rule: Rule,
    /// The first line is the same for all violations of a kind. Further lines have details.
    what: String,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Visit(Impostor),
    TamperWithArchive { copies: usize },
    GrantLeases(usize),
    ChangeUsers,
    KillNewStandby,
    RaceMigrations,
    OutrunStandby,
    RebootWithLateMounts,
    FailPower,
    RestoreBeforeMounts,
    MoveToNewMachines,
}

/// The actions of the short run. The tests of the roster and of the standby cover the others.
const SHORT: &[Action] = &[
    Action::Visit(Impostor::Empty),
    Action::Visit(Impostor::Foreign),
    Action::Visit(Impostor::Restored),
    Action::Visit(Impostor::RolledBack),
    Action::TamperWithArchive { copies: 6 },
    Action::GrantLeases(20),
    Action::ChangeUsers,
    Action::KillNewStandby,
    Action::RaceMigrations,
];

/// What each round of a long run adds.
const LONG: &[Action] = &[
    Action::Visit(Impostor::Foreign),
    Action::Visit(Impostor::Restored),
    Action::TamperWithArchive { copies: 20 },
    Action::ChangeUsers,
    Action::OutrunStandby,
    Action::RaceMigrations,
    Action::RebootWithLateMounts,
    Action::FailPower,
    Action::RestoreBeforeMounts,
    Action::MoveToNewMachines,
];

#[test]
fn no_impostor_is_taken_for_the_cluster() {
    let is_set = |name| std::env::var_os(name).is_some();
    let is_long = is_set("CORED_IMPOSTOR_SECONDS") || is_set("CORED_IMPOSTOR_SEED");
    let fresh = getrandom::u32().expect("a random number") as usize;
    let first = if is_long { count("CORED_IMPOSTOR_SEED", fresh) as u64 } else { SEED };
    let period = Period::of(Duration::from_secs(count("CORED_IMPOSTOR_SECONDS", 0) as u64));
    let mut seeds: BTreeMap<(Rule, String), Vec<u64>> = BTreeMap::new();
    for seed in first.. {
        for Violation { rule, what } in round(seed, is_long) {
            let kind = what.lines().next().unwrap_or_default().to_owned();
            seeds.entry((rule, kind)).or_default().push(seed);
        }
        if period.is_over() {
            break;
        }
    }
    let mut report = String::new();
    for ((rule, kind), seeds) in &mut seeds {
        seeds.dedup();
        report += &format!("\n{rule:?}: {kind} (seeds {seeds:?})");
    }
    assert!(seeds.is_empty(), "violations:{report}");
}

/// Continues after a violation for as long as it can, so the later ones may be its consequences.
fn round(seed: u64, is_long: bool) -> Vec<Violation> {
    let actions = shuffled_actions(seed, is_long);
    println!("seed {seed}: {actions:?}");
    let mut world = World::new(seed);
    let played = catch_unwind(AssertUnwindSafe(|| {
        let stopwatch = Stopwatch::start();
        world.start();
        for (number, action) in (1..).zip(actions) {
            // Timing can change how many numbers an action draws.
            world.random = Random::stream(seed, number);
            println!("  {action:?}, after {:.0?}", stopwatch.read());
            take(&mut world, action);
            world.settle();
        }
        println!("  the final checks, after {:.0?}", stopwatch.read());
        world.finish();
    }));
    if let Err(panic) = played {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied());
        world.violate(Rule::EverythingRecovers, text.unwrap_or("a panic"));
    }
    if !world.violations.is_empty() {
        world.print_logs();
    }
    std::mem::take(&mut world.violations)
}

fn shuffled_actions(seed: u64, is_long: bool) -> Vec<Action> {
    let mut random = Random::stream(seed, u64::MAX);
    let mut actions = SHORT.to_vec();
    if is_long {
        actions.extend(LONG);
        actions.extend(random.one_in(3).then_some(Action::GrantLeases(3200)));
    }
    actions.sort_by_cached_key(|_| random.number());
    if let Ok(part) = std::env::var("CORED_IMPOSTOR_ACTIONS") {
        actions.retain(|action| format!("{action:?}").contains(&part));
    }
    actions
}

fn take(world: &mut World, action: Action) {
    match action {
        Action::Visit(impostor) => world.visit(impostor),
        Action::TamperWithArchive { copies } => {
            let other = world.foreign_archive();
            world.tamper_with_archive(copies, other.path());
        }
        Action::GrantLeases(count) => world.grant_leases(count),
        Action::ChangeUsers => world.change_users(),
        Action::KillNewStandby => world.kill_new_standby(),
        Action::RaceMigrations => world.race_migrations(),
        Action::OutrunStandby => world.outrun_standby(),
        Action::RebootWithLateMounts => world.reboot_with_late_mounts(),
        Action::FailPower => world.fail_power(),
        Action::RestoreBeforeMounts => world.restore_before_mounts(),
        Action::MoveToNewMachines => world.move_to_new_machines(),
    }
}
