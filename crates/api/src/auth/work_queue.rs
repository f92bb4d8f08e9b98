//! A queue of slow jobs, from the cores to dedicated threads. It is round-robin by address, then by
//! user, then by connection, so a client that floods it delays only itself.

use std::net::SocketAddr;

use cored_net::fair_queue::{ClientAddress, FairQueue};
use parking_lot::{Condvar, Mutex};

/// User names are truncated to this length, because the client chooses them.
const USER_BYTES_MAX: usize = 64;

/// On overflow, one job of the client with the most queued jobs is rejected.
pub(crate) const WAITING_MAX: usize = 10_000;

pub(crate) struct WorkQueue<J> {
    waiting: Mutex<Backlog<J>>,
    arrived: Condvar,
}

struct Backlog<J> {
    /// Keyed by arrival order.
    jobs: FairQueue<String, u64, J>,
    last_key: u64,
}

impl<J> Default for WorkQueue<J> {
    fn default() -> WorkQueue<J> {
        let backlog = Backlog { jobs: FairQueue::default(), last_key: 0 };
        WorkQueue { waiting: Mutex::new(backlog), arrived: Condvar::new() }
    }
}

impl<J> WorkQueue<J> {
    /// Queues a job. Returns one that is rejected to make room for it, possibly the same.
    pub(crate) fn add(&self, user: &str, client: Option<SocketAddr>, job: J) -> Option<J> {
        let owners = [
            ClientAddress::from(client).to_string(),
            user[..user.floor_char_boundary(USER_BYTES_MAX)].to_owned(),
            client.map(|client| client.port().to_string()).unwrap_or_default(),
        ];
        let Backlog { jobs, last_key } = &mut *self.waiting.lock();
        *last_key += 1;
        jobs.add(&owners, *last_key, job);
        self.arrived.notify_one();
        if jobs.len() > WAITING_MAX { jobs.take_excess().map(|(_, job)| job) } else { None }
    }

    /// Blocks until there is a job.
    pub(crate) fn take(&self) -> J {
        let mut waiting = self.waiting.lock();
        loop {
            match waiting.jobs.take_next() {
                Some((_, job)) => return job,
                None => self.arrived.wait(&mut waiting),
            }
        }
    }

    /// Removes the jobs that match, in linear time.
    pub(crate) fn extract(&self, is_wanted: impl Fn(&J) -> bool) -> Vec<J> {
        let mut found = Vec::new();
        self.waiting.lock().jobs.extract(&is_wanted, &mut found);
        found
    }
}
