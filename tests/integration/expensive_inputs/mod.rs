//! Searches for the requests that block a core for longest, or take the most memory. It starts from
//! single random operations on a generated store, keeps the most expensive inputs, and mutates and
//! combines them. Both costs are measured from outside, so they include work that nothing meters.
//! Each test searches in one [`Setup`], through a connection that lasts for many inputs.
//!
//! ```sh
//! CORED_TEST_BINARY=target/release/cored CORED_SEARCH_SECONDS=900 CORED_SEARCH_KEYS=300000 \
//!   CORED_SEARCH_SEED=$RANDOM cargo test --test integration expensive_inputs:: -- --nocapture \
//!   --test-threads 1
//! ```

mod input;
mod target;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use cored_random::Random;

use crate::common::attack::MIB;
use crate::common::cgroup::Cgroup;
use crate::common::count;
use crate::common::wait::Period;
use input::Input;
use target::{Cost, Setup, Target};

/// An unoptimized member must stay within these too.
const BUSY_MAX: Duration = Duration::from_secs(5);
const GROWTH_BYTES_MAX: u64 = 512 * MIB;

/// The inputs that run on one generated store.
const ROUND_INPUTS: usize = 250;

/// For each combination of operations, the input that was busy for longest and the one that took
/// the most memory. Cheap combinations stay, because they may be one mutation from an expensive one.
#[derive(Default)]
struct Archive(BTreeMap<(u32, bool), (Input, Cost)>);

impl Archive {
    fn add(&mut self, input: &Input, cost: Cost) {
        for is_memory in [false, true] {
            let place = (input.kinds(), is_memory);
            let best = self.0.get(&place).map(|(_, best)| best);
            if best.is_none_or(|it| {
                if is_memory { it.bytes <= cost.bytes } else { it.busy <= cost.busy }
            }) {
                self.0.insert(place, (input.clone(), cost));
            }
        }
    }

    /// The inputs for one of the costs, with the most expensive first.
    fn ranked(&self, is_memory: bool) -> Vec<&(Input, Cost)> {
        let all = self.0.iter().filter(|(place, _)| place.1 == is_memory);
        let mut all: Vec<_> = all.map(|(_, entry)| entry).collect();
        all.sort_by_key(|(_, it)| {
            Reverse(if is_memory { it.bytes.into() } else { it.busy.as_nanos() })
        });
        all
    }

    fn next_input(&self, random: &mut Random) -> Input {
        let ranked = self.ranked(random.coin());
        if ranked.is_empty() || random.one_in(8) {
            return Input::random(random);
        }
        let [parent, other] =
            [(); 2].map(|()| &ranked[input::log_uniform(random, ranked.len()) - 1].0);
        parent.mutated(other, random)
    }
}

#[test]
fn no_generated_input_blocks_a_core_or_exhausts_memory() {
    search(Setup::OneCore);
}

#[test]
fn the_same_holds_for_a_user_with_many_permissions() {
    search(Setup::ManyPermissions);
}

#[test]
fn the_same_holds_for_keys_on_several_cores() {
    search(Setup::SeveralCores);
}

#[test]
fn the_same_holds_for_inputs_through_a_follower() {
    search(Setup::ThreeMembers);
}

fn search(setup: Setup) {
    let random = &mut Random::new(count("CORED_SEARCH_SEED", 0) as u64);
    let (seconds, keys_max) = (count("CORED_SEARCH_SECONDS", 3), count("CORED_SEARCH_KEYS", 5000));
    let cgroup =
        Cgroup::with_memory(&format!("search-{setup:?}"), setup.members() as u64 * (3 << 30));
    let (mut archive, mut inputs, mut faults) = (Archive::default(), 0, 0);
    let period = Period::of(Duration::from_secs(seconds as u64));
    while !period.is_over() {
        let mut target = Target::new(setup, random, keys_max, cgroup.as_ref());
        for _ in (0..ROUND_INPUTS).take_while(|round| *round == 0 || !period.is_over()) {
            let input = archive.next_input(random);
            let cost = target.measure(&input);
            inputs += 1;
            if cost.busy >= BUSY_MAX || cost.bytes >= GROWTH_BYTES_MAX {
                // It is not kept, so that the search goes on to other faults.
                println!("{cost:?} for {input:?} on {:?}", target.regions);
                faults += 1;
                break;
            }
            archive.add(&input, cost);
        }
    }
    println!("{setup:?}: {inputs} inputs. The most expensive ones within the bounds:");
    for is_memory in [false, true] {
        for (input, Cost { busy, bytes }) in archive.ranked(is_memory).into_iter().take(8) {
            println!("busy for {busy:?}, +{} MiB: {input:?}", bytes / MIB);
        }
    }
    assert_eq!(faults, 0, "inputs beyond the bounds");
}
