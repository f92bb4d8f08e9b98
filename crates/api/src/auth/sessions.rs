//! Simple tokens: random strings that identify a user and expire after some minutes without use.
//! They are shared by all cores, and the issuing member broadcasts them to the others. They live
//! only in memory, so a restart discards them. As in etcd, each member tracks expiry on its own.
//!
//! A client may present a token to a member that has not received it yet, so a request with an
//! unknown token waits briefly; see [`TokenArrival`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cored_store::auth::Store;
use parking_lot::Mutex;

/// A token has the form `<letters>.<revision>`. This many letters give 91 random bits.
const LETTERS: usize = 16;

/// Maximum requests waiting for a token. Further ones are rejected immediately, which bounds the
/// memory that clients with invalid tokens can use.
const AWAITED_MAX: usize = 1000;

/// Maximum tokens per user. Adding another evicts the oldest.
const PER_USER_MAX: usize = 100_000;

/// When the table is full, the user with the most tokens loses this fraction (1/n) of them. Finding
/// that user takes too long to do it for every login.
const EVICTED_SHARE: usize = 8;

/// The member's table of simple tokens.
pub struct Sessions {
    ttl_ms: u64,
    tokens_max: usize,
    open: Mutex<SessionTable>,
}

#[derive(Default)]
struct SessionTable {
    sessions: HashMap<String, Session>,
    /// Each user's tokens, oldest first. Some may have expired.
    by_user: HashMap<Arc<str>, VecDeque<String>>,
    /// Expired sessions are swept when the total reaches this number.
    sweep_at: usize,
    /// Requests waiting for a token, keyed by waiter ID.
    awaited: BTreeMap<u64, (String, Waker)>,
    next: u64,
}

/// The state behind one token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    pub user: Arc<str>,
    /// The auth revision at which the user authenticated.
    pub since: u64,
    used_ms: u64,
}

impl Sessions {
    /// Tokens expire after `ttl` without use. All users together have at most `tokens_max`.
    pub fn new(ttl: Duration, tokens_max: usize) -> Sessions {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Sessions { ttl_ms, tokens_max, open: Mutex::default() }
    }

    /// How long a core may cache a valid token. Cache hits are not recorded here, so tokens stay
    /// valid for this much longer than `ttl`.
    pub fn grace_ms(&self) -> u64 {
        (self.ttl_ms / 8).min(1000)
    }

    /// Adds a token for `user`, who authenticated at auth revision `since`.
    pub fn add(&self, token: String, user: &str, since: u64, now_ms: u64) {
        let mut open = self.open.lock();
        if open.sessions.len() >= open.sweep_at {
            open.sweep(|session| self.is_live(session, now_ms));
        }
        if open.sessions.len() >= self.tokens_max {
            open.evict();
        }
        let open = &mut *open;
        let user: Arc<str> = match open.by_user.get_key_value(user) {
            Some((known, _)) => Arc::clone(known),
            None => user.into(),
        };
        let tokens = open.by_user.entry(Arc::clone(&user)).or_default();
        if tokens.len() >= PER_USER_MAX
            && let Some(oldest) = tokens.pop_front()
        {
            open.sessions.remove(&oldest);
        }
        tokens.push_back(token.clone());
        for (_, (_, waker)) in open.awaited.extract_if(.., |_, (awaited, _)| *awaited == token) {
            waker.wake();
        }
        open.sessions.insert(token, Session { user, since, used_ms: now_ms });
    }

    /// Looks up a token's session and resets its idle timer.
    pub fn find(&self, token: &str, auth: &Store, now_ms: u64) -> Option<Session> {
        let mut open = self.open.lock();
        let session = open.sessions.get_mut(token)?;
        if auth.revision() < session.since {
            // Another member issued the token, and this one does not know the user yet.
            return None;
        }
        if !self.is_live(session, now_ms) || !auth.is_token_valid(&session.user, session.since) {
            open.sessions.remove(token);
            return None;
        }
        session.used_ms = session.used_ms.max(now_ms);
        Some(session.clone())
    }

    /// Waits for another member to send this token. Returns `None` if the token is malformed.
    pub fn arrival<'a>(&'a self, token: &'a str) -> Option<TokenArrival<'a>> {
        is_token(token).then_some(TokenArrival { sessions: self, token, number: None })
    }

    fn is_live(&self, session: &Session, now_ms: u64) -> bool {
        let idle_ms = now_ms.saturating_sub(session.used_ms);
        idle_ms <= self.ttl_ms.saturating_add(self.grace_ms())
    }
}

impl SessionTable {
    /// Removes the oldest tokens of the user who has the most, so that a flood of logins costs only
    /// its own user's sessions.
    fn evict(&mut self) {
        let Some(tokens) = self.by_user.values_mut().max_by_key(|tokens| tokens.len()) else {
            return;
        };
        for token in tokens.drain(..tokens.len().div_ceil(EVICTED_SHARE)) {
            self.sessions.remove(&token);
        }
        tokens.shrink_to(2 * tokens.len());
    }

    fn sweep(&mut self, counts: impl Fn(&Session) -> bool) {
        self.sessions.retain(|_, session| counts(session));
        let sessions = &self.sessions;
        self.by_user.retain(|_, tokens| {
            tokens.retain(|token| sessions.contains_key(token));
            !tokens.is_empty()
        });
        self.sweep_at = 2 * self.sessions.len() + 1024;
    }
}

/// Resolves to `true` once the token is known, or to `false` if too many requests are waiting.
pub struct TokenArrival<'a> {
    sessions: &'a Sessions,
    token: &'a str,
    /// This waiter's key in [`SessionTable::awaited`].
    number: Option<u64>,
}

impl Future for TokenArrival<'_> {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<bool> {
        let mut open = self.sessions.open.lock();
        if open.sessions.contains_key(self.token) {
            return Poll::Ready(true);
        }
        if self.number.is_none() && open.awaited.len() >= AWAITED_MAX {
            return Poll::Ready(false);
        }
        let number = self.number.unwrap_or(open.next);
        open.next = open.next.max(number + 1);
        open.awaited.insert(number, (self.token.to_owned(), cx.waker().clone()));
        self.number = Some(number);
        Poll::Pending
    }
}

impl Drop for TokenArrival<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.sessions.open.lock().awaited.remove(&number);
        }
    }
}

fn is_token(text: &str) -> bool {
    text.split_once('.').is_some_and(|(letters, number)| {
        letters.len() == LETTERS
            && letters.bytes().all(|byte| byte.is_ascii_alphabetic())
            && number.parse::<u64>().is_ok()
    })
}

/// Generates a token. The number after the dot is the revision; etcd uses the log index.
///
/// Panics if the OS random source fails.
pub fn token(revision: i64) -> String {
    const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut token = String::with_capacity(LETTERS + 21);
    while token.len() < LETTERS {
        let mut bytes = [0; 2 * LETTERS];
        getrandom::fill(&mut bytes).expect("the OS random source works");
        // Skip bytes above the largest multiple of 52, to avoid modulo bias.
        let unbiased = bytes.iter().map(|byte| usize::from(*byte)).filter(|byte| *byte < 4 * 52);
        let missing = LETTERS - token.len();
        token.extend(unbiased.take(missing).map(|byte| char::from(ALPHABET[byte % 52])));
    }
    token + "." + &revision.to_string()
}

#[cfg(test)]
mod tests {
    use cored_proto::authpb::User;
    use cored_store::redo::Auth;

    use super::*;

    fn store(revision: u64, password: &str) -> Store {
        let user = User { password: password.to_owned().into(), ..User::default() };
        let users = vec![("ann".into(), Some(user))];
        let mut store = Store::default();
        store.apply(&Auth { enabled: true, revision, users, roles: Vec::new() });
        store
    }

    #[test]
    fn a_token_stays_valid_while_it_is_used() {
        let (sessions, auth) = (Sessions::new(Duration::from_secs(300), usize::MAX), store(4, "x"));
        sessions.add("t".to_owned(), "ann", 4, 0);
        let found = |now_ms| sessions.find("t", &auth, now_ms).is_some();
        assert!(found(300_000) && found(600_000) && found(900_000));
        assert!(!found(1_202_000) && !found(1_202_000));
        assert!(sessions.find("u", &auth, 0).is_none());
    }

    #[test]
    fn a_password_change_invalidates_tokens() {
        let sessions = Sessions::new(Duration::from_secs(300), usize::MAX);
        let mut auth = store(4, "x");
        sessions.add("t".to_owned(), "ann", 4, 0);
        let user = User { password: "y".into(), ..User::default() };
        let users = vec![("ann".into(), Some(user))];
        auth.apply(&Auth { enabled: true, revision: 5, users, roles: Vec::new() });
        assert!(sessions.find("t", &auth, 0).is_none());
        sessions.add("u".to_owned(), "ann", 5, 0);
        assert!(sessions.find("u", &auth, 0).is_some());
    }

    #[test]
    fn a_token_that_arrives_before_its_user_becomes_valid_later() {
        let sessions = Sessions::new(Duration::from_secs(300), usize::MAX);
        sessions.add("t".to_owned(), "ann", 4, 0);
        assert!(sessions.find("t", &Store::default(), 0).is_none());
        assert!(sessions.find("t", &store(4, "x"), 0).is_some());
    }

    #[test]
    fn a_request_waits_for_a_token_of_another_member() {
        let sessions = Sessions::new(Duration::from_secs(300), usize::MAX);
        let (token, other) = (token(39), token(39));
        let cx = &mut Context::from_waker(Waker::noop());
        for text in ["", "letters", "abcdefghijklmnop", "abcdefghijklmno1.7", "abcdefghijklmnop.x"]
        {
            assert!(sessions.arrival(text).is_none(), "{text}");
        }
        let mut arrival = Box::pin(sessions.arrival(&token).expect("it looks like a token"));
        assert!(arrival.as_mut().poll(cx).is_pending());
        sessions.add(other.clone(), "ann", 4, 0);
        assert!(arrival.as_mut().poll(cx).is_pending());
        sessions.add(token.clone(), "ann", 4, 0);
        assert_eq!(arrival.as_mut().poll(cx), Poll::Ready(true));
        drop(arrival);
        assert!(sessions.open.lock().awaited.is_empty());
    }

    #[test]
    fn many_requests_with_invalid_tokens_do_not_wait() {
        let sessions = Sessions::new(Duration::from_secs(300), usize::MAX);
        let cx = &mut Context::from_waker(Waker::noop());
        let token = token(39);
        let new = || Box::pin(sessions.arrival(&token).expect("it looks like a token"));
        let mut waiting: Vec<_> = (0..AWAITED_MAX).map(|_| new()).collect();
        assert!(waiting.iter_mut().all(|arrival| arrival.as_mut().poll(cx).is_pending()));
        assert_eq!(new().as_mut().poll(cx), Poll::Ready(false));
        waiting.pop();
        assert!(new().as_mut().poll(cx).is_pending());
    }

    #[test]
    fn expired_tokens_are_removed() {
        let (sessions, auth) = (Sessions::new(Duration::from_secs(1), usize::MAX), store(4, "x"));
        for n in 0..10_000_u64 {
            sessions.add(n.to_string(), "ann", 4, n);
        }
        let open = sessions.open.lock();
        assert!(open.sessions.len() < 4_000, "{}", open.sessions.len());
        assert_eq!(open.by_user["ann"].len(), open.sessions.len());
        drop(open);
        assert!(sessions.find("9999", &auth, 9_999).is_some());
    }

    #[test]
    fn a_full_table_evicts_the_tokens_of_the_user_with_the_most() {
        let (sessions, auth) = (Sessions::new(Duration::from_secs(300), 100), store(4, "x"));
        sessions.add("t".to_owned(), "ann", 4, 0);
        for n in 0..5000 {
            sessions.add(n.to_string(), &format!("user {}", n / 1000), 4, 0);
            assert!(sessions.open.lock().sessions.len() <= 100);
        }
        assert!(sessions.find("t", &auth, 0).is_some());
    }

    #[test]
    fn tokens_have_etcds_format() {
        let (one, two) = (token(39), token(39));
        let (letters, number) = one.split_once('.').expect("a dot");
        assert!(letters.len() == 16 && letters.bytes().all(|byte| byte.is_ascii_alphabetic()));
        assert!(number == "39" && one != two);
    }
}
