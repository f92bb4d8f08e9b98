//! Differential test: sends the same random requests to etcd and cored, and compares complete
//! responses, errors and events. For a watcher that has not started in the past, it also compares which
//! events share a response. [`framing`] adds concurrent writes, and the bytes of HTTP/1.1 heads.
//!
//! Each round starts two new servers. In every second round, cored's keys span several shards. When
//! a response differs, the round is shrunk to fewer and fewer requests, and those remaining are
//! printed. Needs etcd 3.7: `CORED_TEST_ETCD=/path/to/etcd`, or the one built by
//! `tests/clients/run.sh`.
//!
//! cored differs where etcd violates its own guarantees (`docs/etcd.md`). Two such cases need a
//! follower or a lease that expires during a call, so they are not compared here: transactions with
//! only compares, and `Campaign`.
//!
//! ```sh
//! cargo test --test integration same_as_etcd:: -- --ignored --nocapture
//! CORED_SAME_REQUESTS=1000000 \
//!     cargo test --release --test integration same_as_etcd:: -- --ignored --nocapture
//! # Replay these steps of seed 7:
//! CORED_SAME_STEPS=7:12,40,41 cargo test --test integration same_as_etcd:: -- --ignored grpc
//! ```

mod client;
mod compare;
mod framing;
mod json;
mod pair;
mod requests;
mod spelling;

use crate::common::{self, TIMEOUT};
use std::path::PathBuf;
use std::time::Duration;

use client::Protocol;
use pair::{Difference, Pair};

/// The timeout while shrinking. It is short because the difference is often a missing response.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
#[ignore = "needs an etcd"]
fn grpc() {
    compare_with_etcd(Protocol::Grpc, common::count("CORED_SAME_REQUESTS", 10_000));
}

#[test]
#[ignore = "needs an etcd"]
fn json_gateway() {
    compare_with_etcd(Protocol::Gateway, common::count("CORED_SAME_REQUESTS", 10_000) / 4);
}

fn compare_with_etcd(protocol: Protocol, requests: usize) {
    let runner = Runner { etcd: common::etcd(), protocol };
    if let Ok(text) = std::env::var("CORED_SAME_STEPS") {
        let (seed, steps) = text.split_once(':').expect("seed:step,step,..");
        let number = |text: &str| text.parse::<u64>().expect("a number");
        let (seed, steps) = (number(seed), steps.split(',').map(number).collect::<Vec<_>>());
        return runner.explain(seed, &steps, runner.run(seed, &steps, TIMEOUT));
    }
    let first = common::count("CORED_SAME_SEED", 1) as u64;
    let mut sent = 0;
    for seed in first.. {
        let steps: Vec<u64> = (0..requests::STEPS).collect();
        let run = runner.run(seed, &steps, TIMEOUT);
        sent += run.transcript.len();
        if let Some(difference) = &run.difference {
            println!("seed {seed} differs at step {}: {difference:?}", run.done);
            let (steps, run) = runner.shrink(seed, &steps, run);
            return runner.explain(seed, &steps, run);
        }
        if sent >= requests {
            break;
        }
    }
    println!("{sent} requests by {protocol:?}, no difference");
}

/// The result of some steps.
struct Run {
    /// Number of completed steps.
    done: usize,
    transcript: Vec<String>,
    difference: Option<Box<Difference>>,
}

struct Runner {
    etcd: PathBuf,
    protocol: Protocol,
}

impl Runner {
    /// Runs these steps of a seed on new servers until a response differs.
    fn run(&self, seed: u64, steps: &[u64], timeout: Duration) -> Run {
        common::grpc::runtime().block_on(async {
            let is_divided = seed % 2 == 1;
            let mut pair = Pair::start(&self.etcd, self.protocol, timeout, is_divided).await;
            let mut done = 0;
            let mut difference = None;
            'steps: for step in steps {
                for request in requests::step(seed, *step, pair.known) {
                    if let Err(found) = pair.send(request).await {
                        difference = Some(found);
                        break 'steps;
                    }
                }
                done += 1;
            }
            Run { done, transcript: pair.transcript, difference }
        })
    }

    /// Removes steps while a response still differs, starting with half of them at a time.
    fn shrink(&self, seed: u64, steps: &[u64], mut run: Run) -> (Vec<u64>, Run) {
        let mut steps = steps[..steps.len().min(run.done + 1)].to_vec();
        let mut size = steps.len().div_ceil(2);
        loop {
            let mut at = 0;
            while at < steps.len() {
                let mut fewer = steps.clone();
                fewer.drain(at..steps.len().min(at + size));
                let again = self.run(seed, &fewer, SHORT_TIMEOUT);
                if again.difference.is_some() {
                    fewer.truncate(again.done + 1);
                    (steps, run) = (fewer, again);
                } else {
                    at += size;
                }
            }
            if size <= 1 {
                return (steps, run);
            }
            size = size.div_ceil(2);
        }
    }

    /// Panics with the difference and the command line that reproduces it.
    fn explain(&self, seed: u64, steps: &[u64], run: Run) {
        let Some(difference) = run.difference else { return println!("no difference") };
        let Difference { etcd, cored } = *difference;
        let steps: Vec<String> = steps.iter().map(ToString::to_string).collect();
        panic!(
            "the responses to the last of these requests differ ({:?}; below /v3/, as JSON):\n{}\n\n \
             etcd: {etcd}\ncored: {cored}\n\nCORED_SAME_STEPS={seed}:{}",
            self.protocol,
            run.transcript.join("\n"),
            steps.join(",")
        );
    }
}
