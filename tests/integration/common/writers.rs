//! Background writers that continuously put new keys and measure the longest gap between
//! acknowledgements.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;

use super::cluster::Cluster;
use super::http::{b64, number, text};
use super::probe::Pauses;
use super::wait::{Timing, wait_until};
use super::{Http, TIMEOUT};

/// How long a writer waits for a member that may be stalled.
const DEADLINE: Duration = Duration::from_secs(1);

const WRITERS: usize = 4;

/// Clients that continuously put new keys. Each uses one member until a request fails, then moves
/// to the next.
pub struct Writers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    ports: Vec<u16>,
    /// How long a writer waits for a response before trying the next member.
    deadline: Duration,
    should_stop: AtomicBool,
    /// Acknowledged keys with their revisions.
    acknowledged: Mutex<BTreeMap<String, i64>>,
    pauses: Mutex<Pauses>,
    /// Puts that returned an error or timed out.
    failed: AtomicU64,
}

impl Writers {
    pub fn start(ports: Vec<u16>) -> Writers {
        Writers::with(ports, DEADLINE)
    }

    /// Writers with a long timeout, for tests in which no put may fail.
    pub fn with_long_timeout(ports: Vec<u16>) -> Writers {
        Writers::with(ports, TIMEOUT)
    }

    fn with(ports: Vec<u16>, deadline: Duration) -> Writers {
        let shared = Arc::new(Shared {
            ports,
            deadline,
            should_stop: AtomicBool::new(false),
            acknowledged: Mutex::default(),
            pauses: Mutex::new(Pauses::start()),
            failed: AtomicU64::new(0),
        });
        let write = |writer| {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || shared.write(writer))
        };
        Writers { threads: (0..WRITERS).map(write).collect(), shared }
    }

    /// Waits until `more` further puts are acknowledged.
    pub fn wait_for(&self, more: usize) {
        let count = || self.shared.acknowledged.lock().unwrap().len();
        let wanted = count() + more;
        wait_until("more puts are acknowledged", || count() >= wanted);
    }

    /// Restarts the measurement of pauses and failures.
    pub fn measure(&self) {
        *self.shared.pauses.lock().unwrap() = Pauses::start();
        self.shared.failed.store(0, SeqCst);
    }

    /// The longest time without an acknowledged put, and the number of failed puts.
    pub fn measured(&self) -> (Timing, u64) {
        (self.shared.pauses.lock().unwrap().longest, self.shared.failed.load(SeqCst))
    }

    /// Stops the writers. Checks that each of the members in `through` returns everything that was
    /// acknowledged.
    pub fn end(mut self, cluster: &Cluster, through: &[usize]) {
        self.shared.should_stop.store(true, SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a writer panicked"));
        let acknowledged = self.shared.acknowledged.lock().unwrap();
        assert!(!acknowledged.is_empty());
        for at in through {
            let body = json!({"key": b64("w/"), "range_end": b64("w0"), "keys_only": true});
            let (status, response) = cluster.call(*at, "/v3/kv/range", &body);
            assert_eq!(status, 200, "{response}");
            let rows = response["kvs"].as_array().expect("keys").iter();
            let found: BTreeMap<String, i64> =
                rows.map(|row| (text(&row["key"]), number(&row["mod_revision"]))).collect();
            for (key, revision) in acknowledged.iter() {
                assert_eq!(found.get(key), Some(revision), "{key} through m{at}");
            }
        }
    }
}

/// The writers of a test that has failed would otherwise keep the CPUs busy during all later ones.
impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, SeqCst);
    }
}

impl Shared {
    fn write(&self, writer: usize) {
        let mut connection = None;
        let (mut port, mut n) = (writer, 0);
        while !self.should_stop.load(SeqCst) {
            n += 1;
            let key = format!("w/{writer}/{n}");
            match self.put(&mut connection, self.ports[port % self.ports.len()], &key) {
                Some(revision) => self.acknowledge(key, revision),
                None => {
                    self.failed.fetch_add(1, SeqCst);
                    (connection, port) = (None, port + 1);
                }
            }
        }
    }

    fn put(&self, connection: &mut Option<Http>, port: u16, key: &str) -> Option<i64> {
        if connection.is_none() {
            let mut http = Http::try_connect(port).ok()?;
            http.stream
                .get_mut()
                .set_read_timeout(Some(self.deadline))
                .expect("a socket has options");
            *connection = Some(http);
        }
        connection.as_mut().expect("just created").put(key, "x").ok()?.ok()
    }

    fn acknowledge(&self, key: String, revision: i64) {
        let before = self.acknowledged.lock().unwrap().insert(key, revision);
        assert!(before.is_none());
        self.pauses.lock().unwrap().end_current();
    }
}
