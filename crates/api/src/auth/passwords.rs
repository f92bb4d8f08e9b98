//! Hashes passwords with bcrypt. A hash deliberately takes about 50 ms of CPU, so it runs on
//! dedicated threads, never on a core's executor.
//!
//! The queue is fair. Waiting jobs with the same password and hash are
//! coalesced: after a restart, all clients authenticate simultaneously, often as one user.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;

use bytes::Bytes;
use cored_store::auth::Hash;
use futures_channel::oneshot;

use crate::auth::work_queue::WorkQueue;
use crate::status::{Code, Status};

/// bcrypt ignores any bytes beyond this.
const PASSWORD_BYTES_MAX: usize = 72;

/// The job queue between the cores and the hashing threads.
pub struct Passwords {
    cost: u32,
    waiting: WorkQueue<Job>,
    /// For [`Passwords::dummy_hash`].
    salts: RandomState,
}

struct Job {
    password: Vec<u8>,
    work: Work,
    /// Takes the password's hash, or `None` if hashing failed or the comparison did not match. The
    /// job is skipped if the caller has dropped the receiver.
    done: oneshot::Sender<Option<Hash>>,
}

enum Work {
    Hash,
    Compare(Bytes),
}

/// Truncates a password to the part that bcrypt uses, so that a huge one does not stay in memory
/// while it is queued.
pub fn truncate_password(password: String) -> Vec<u8> {
    let mut bytes = password.into_bytes();
    bytes.truncate(PASSWORD_BYTES_MAX);
    bytes.shrink_to_fit();
    bytes
}

impl Passwords {
    /// `cost` is the bcrypt cost: each increment doubles the work.
    pub fn new(cost: u32) -> Passwords {
        let salts = RandomState::new();
        Passwords { cost, waiting: WorkQueue::default(), salts }
    }

    /// Returns a dummy hash to verify an unknown user's password against, so that timing does not
    /// reveal which users exist. Each name gets its own hash, as real users do. Otherwise attempts
    /// for different unknown names would be coalesced and finish sooner.
    pub fn dummy_hash(&self, user: &str) -> Bytes {
        format!("$2a${:02}${:016x}{:.<37}", self.cost, self.salts.hash_one(user), "").into()
    }

    /// Hashes a new password on behalf of `user` at address `client`. Fails if the password is too
    /// long or the queue is full.
    pub async fn hash(
        &self,
        user: &str,
        client: Option<SocketAddr>,
        password: String,
    ) -> Result<Hash, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            // Go's message.
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(Status::fixed(Code::Unknown, text));
        }
        let hashed = self.run(user, client, password.into_bytes(), Work::Hash).await?;
        Ok(hashed.expect("a password of this length can be hashed"))
    }

    /// Verifies the [`truncate_password`] part of a password against `hash`, on behalf of `user` at
    /// address `client`. Fails if the queue is full.
    pub async fn matches(
        &self,
        user: &str,
        client: Option<SocketAddr>,
        password: Vec<u8>,
        hash: Bytes,
    ) -> Result<bool, Status> {
        Ok(self.run(user, client, password, Work::Compare(hash)).await?.is_some())
    }

    async fn run(
        &self,
        user: &str,
        client: Option<SocketAddr>,
        password: Vec<u8>,
        work: Work,
    ) -> Result<Option<Hash>, Status> {
        let (done, outcome) = oneshot::channel();
        // Dropping a rejected job tells its caller.
        drop(self.waiting.add(user, client, Job { password, work, done }));
        outcome.await.map_err(|_| Status::TOO_MANY_REQUESTS)
    }

    pub fn work(&self) -> ! {
        loop {
            self.run_next();
        }
    }

    /// Waits for a job and runs it, also completing all identical jobs in the queue.
    fn run_next(&self) {
        let job = self.waiting.take();
        if job.done.is_canceled() {
            return;
        }
        let outcome = job.run(self.cost);
        let same = self.waiting.extract(|other| job.is_same(other));
        for job in same.into_iter().chain([job]) {
            // The caller may have gone meanwhile.
            let _ = job.done.send(outcome.clone());
        }
    }
}

impl Job {
    fn run(&self, cost: u32) -> Option<Hash> {
        match &self.work {
            Work::Hash => {
                let hashed = bcrypt::hash_with_result(&self.password, cost);
                // The same format as Go's library.
                let text = hashed.map(|parts| parts.format_for_version(bcrypt::Version::TwoA));
                text.map(|text| Hash(text.into())).ok()
            }
            Work::Compare(hash) => match std::str::from_utf8(hash) {
                Ok(text) if bcrypt::verify(&self.password, text).unwrap_or(false) => {
                    Some(Hash(hash.clone()))
                }
                _ => None,
            },
        }
    }

    /// Whether both jobs compare the same password with the same hash, in time independent of the
    /// password bytes. Hash jobs are never the same, since each gets its own salt.
    fn is_same(&self, other: &Job) -> bool {
        let (Work::Compare(hash), Work::Compare(others)) = (&self.work, &other.work) else {
            return false;
        };
        let pairs = self.password.iter().zip(&other.password);
        hash == others
            && self.password.len() == other.password.len()
            && pairs.fold(0, |differ, (one, other)| differ | (one ^ other)) == 0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Poll, Waker};
    use std::thread;

    use futures_lite::future::block_on;

    use super::*;
    use crate::auth::work_queue::WAITING_MAX;

    fn passwords() -> Arc<Passwords> {
        let passwords = Arc::new(Passwords::new(4));
        let works = Arc::clone(&passwords);
        thread::spawn(move || works.work());
        passwords
    }

    fn client(address: &str) -> Option<SocketAddr> {
        Some(address.parse().expect("an address"))
    }

    #[test]
    fn only_the_password_matches_its_hash() {
        let passwords = passwords();
        let hash = block_on(passwords.hash("root", None, "secret".into())).expect("hashed").0;
        assert!(hash.starts_with(b"$2a$04$"), "{hash:?}");
        let matches = |password: &str, hash: &Bytes| {
            let password = truncate_password(password.into());
            block_on(passwords.matches("ann", None, password, hash.clone())).expect("compared")
        };
        assert!(matches("secret", &hash) && !matches("Secret", &hash) && !matches("", &hash));
        assert!(!matches("secret", &Bytes::new()) && !matches("", &Bytes::new()));
        // Generated by Go's library.
        let go =
            Bytes::from_static(b"$2a$10$N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy");
        assert!(!matches("secret", &go));
        let long = "x".repeat(73);
        assert!(block_on(passwords.hash("root", None, long.clone())).is_err());
        let hash = block_on(passwords.hash("root", None, long[1..].to_owned())).expect("hashed").0;
        assert!(matches(&long, &hash), "as in etcd, extra bytes are ignored");
    }

    #[test]
    fn jobs_with_the_same_password_are_coalesced() {
        let passwords = Passwords::new(4);
        let hash = Bytes::from(bcrypt::hash("secret", 4).expect("a hash"));
        let authenticate = |from, password: &str| {
            Box::pin(passwords.matches("ann", client(from), password.into(), hash.clone()))
        };
        let cx = &mut Context::from_waker(Waker::noop());
        let mut right =
            ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.2:1"].map(|from| authenticate(from, "secret"));
        let mut wrong = authenticate("10.0.0.3:1", "Secret");
        assert!(right.iter_mut().all(|attempt| attempt.as_mut().poll(cx).is_pending()));
        assert!(wrong.as_mut().poll(cx).is_pending());
        passwords.run_next();
        assert!(right.iter_mut().all(|attempt| attempt.as_mut().poll(cx) == Poll::Ready(Ok(true))));
        assert!(wrong.as_mut().poll(cx).is_pending(), "a different password is a separate job");
        passwords.run_next();
        assert_eq!(wrong.as_mut().poll(cx), Poll::Ready(Ok(false)));
        assert!(passwords.waiting.extract(|_| true).is_empty());
    }

    /// Returns the addresses and users of `attempts` in completion order.
    fn order(attempts: &[(&str, &str)]) -> Vec<String> {
        let passwords = Passwords::new(4);
        let cx = &mut Context::from_waker(Waker::noop());
        let mut waiting = Vec::new();
        for (number, (from, user)) in attempts.iter().enumerate() {
            let (password, hash) = (vec![number as u8], passwords.dummy_hash(user));
            let attempt = passwords.matches(user, client(from), password, hash);
            waiting.push((format!("{from} {user}"), Box::pin(attempt)));
        }
        assert!(waiting.iter_mut().all(|(_, attempt)| attempt.as_mut().poll(cx).is_pending()));
        let mut order = Vec::new();
        while !waiting.is_empty() {
            passwords.run_next();
            let responded =
                waiting.extract_if(.., |(_, attempt)| attempt.as_mut().poll(cx).is_ready());
            order.extend(responded.map(|(label, _)| label));
        }
        order
    }

    #[test]
    fn the_queue_is_fair_by_address_then_user_then_connection() {
        let attempts = [
            ("[2001:db8::1]:1", "a"),
            ("[2001:db8::1]:1", "b"),
            ("[2001:db8::2]:1", "a"),
            ("[2001:db8::3]:1", "c"),
            ("10.0.0.1:1", "a"),
            ("10.0.0.1:1", "a"),
            ("10.0.0.1:2", "a"),
        ];
        let expected = [4, 0, 6, 1, 5, 3, 2].map(|at: usize| {
            let (from, user) = attempts[at];
            format!("{from} {user}")
        });
        assert_eq!(order(&attempts), expected);
    }

    #[test]
    fn each_unknown_user_gets_a_distinct_dummy_hash() {
        let passwords = Passwords::new(5);
        let [ann, bob] = ["ann", "bob"].map(|user| passwords.dummy_hash(user));
        assert!(ann != bob && ann == passwords.dummy_hash("ann"));
        // The dummy must be well-formed, or verifying it would not take the usual time.
        let text = std::str::from_utf8(&ann).expect("ASCII");
        assert!(matches!(bcrypt::verify("", text), Ok(false)), "{text}");
    }

    #[test]
    fn a_flooding_client_does_not_lock_others_out() {
        let passwords = Passwords::new(4);
        let authenticate =
            |from| Box::pin(passwords.matches("root", client(from), Vec::new(), Bytes::new()));
        let cx = &mut Context::from_waker(Waker::noop());
        let mut many: Vec<_> = (0..WAITING_MAX).map(|_| authenticate("10.0.0.1:1")).collect();
        assert!(many.iter_mut().all(|attempt| attempt.as_mut().poll(cx).is_pending()));
        assert!(authenticate("10.0.0.1:2").as_mut().poll(cx).is_pending(), "it is queued");
        let latest = many.last_mut().expect("many").as_mut().poll(cx);
        assert_eq!(latest, Poll::Ready(Err(Status::TOO_MANY_REQUESTS)));
    }
}
