//! Measures how long a cluster is unavailable, by sending puts to all members at a fixed rate. A
//! `Workload` cannot measure this, since all its clients may be waiting for one unresponsive
//! member.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;

use super::client::Client;
use super::wait::{Stopwatch, Timing, pace};
use super::workload::{PUT, put};

/// The interval between writes to each member. Writes do not wait for earlier ones.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Writes to all members until it is dropped.
pub struct Probe(Arc<Mutex<Pauses>>);

/// Finds the longest time between two acknowledged writes.
pub struct Pauses {
    current: Stopwatch,
    pub longest: Timing,
}

impl Pauses {
    pub fn start() -> Pauses {
        Pauses { current: Stopwatch::start(), longest: Timing::default() }
    }

    pub fn end_current(&mut self) {
        self.longest = self.longest.max(self.current.read());
        self.current = Stopwatch::start();
    }
}

impl Probe {
    pub fn start(ports: Vec<u16>) -> Probe {
        let pauses = Arc::new(Mutex::new(Pauses::start()));
        let weak = Arc::downgrade(&pauses);
        thread::spawn(move || {
            for &port in ports.iter().cycle().take_while(|_| weak.strong_count() > 0) {
                let weak = weak.clone();
                thread::spawn(move || {
                    let mut client = Client::of(port, WRITE_TIMEOUT);
                    if client.call::<pb::PutResponse>(PUT, &put("probe", "")).is_ok()
                        && let Some(pauses) = weak.upgrade()
                    {
                        pauses.lock().unwrap().end_current();
                    }
                });
                pace(WRITE_INTERVAL / ports.len() as u32);
            }
        });
        Probe(pauses)
    }

    /// The longest time without an acknowledged write since the last call.
    pub fn take_longest_pause(&self) -> Timing {
        let mut pauses = self.0.lock().unwrap();
        pauses.end_current();
        std::mem::take(&mut pauses.longest)
    }
}
