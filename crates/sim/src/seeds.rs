//! Runs many independent seeds in parallel, on all CPUs.

use std::ops::Range;
use std::sync::Mutex;
use std::thread;

use super::{Outcome, Plan, run};

/// A seed that violated a guarantee.
#[derive(Clone, Debug)]
pub struct FailedSeed {
    /// Rerunning this seed reproduces the failure.
    pub seed: u64,
    pub promise: String,
}

/// Runs each of `seeds` with [its faults](Plan::of). Sums the responses and crashes, and combines
/// the fingerprints independently of order.
///
/// # Errors
/// [`FailedSeed`] for the lowest seed that violated a guarantee or failed an assertion. An
/// assertion's message has already been printed by its panic.
pub fn run_all(seeds: Range<u64>, plan: Plan) -> Result<Outcome, FailedSeed> {
    struct State {
        next: Range<u64>,
        total: Outcome,
        broken: Option<FailedSeed>,
    }
    let state = Mutex::new(State { next: seeds, total: Outcome::default(), broken: None });
    let locked = || state.lock().expect("no run holds the lock");
    let work = || loop {
        let seed = {
            let mut state = locked();
            match state.next.next() {
                // Lower seeds that are still running finish, and replace the result if they fail
                // too.
                Some(seed) if state.broken.is_none() => seed,
                _ => return,
            }
        };
        let ended = std::panic::catch_unwind(|| run(seed, plan.of(seed)));
        let mut state = locked();
        let promise = match ended {
            Ok(Ok(Outcome { fingerprint, replied, crashes })) => {
                state.total.fingerprint ^= fingerprint;
                state.total.replied += replied;
                state.total.crashes += crashes;
                continue;
            }
            Ok(Err(violation)) => violation.to_string(),
            Err(_) => "an assertion failed".to_owned(),
        };
        if state.broken.as_ref().is_none_or(|lowest| seed < lowest.seed) {
            state.broken = Some(FailedSeed { seed, promise });
        }
    };
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        (0..workers).for_each(|_| {
            scope.spawn(work);
        });
    });
    let State { total, broken, .. } = state.into_inner().expect("as above");
    broken.map_or(Ok(total), Err)
}
