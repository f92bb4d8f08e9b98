//! Auth tokens, which clients send with every call. Each core caches the token-to-user mapping, so
//! most requests need neither a lock nor a signature check.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use cored_store::auth::{IssuedToken, Principal, Store};

use crate::auth::jwt::{Binding, Claims, Jwt};
use crate::auth::sessions::{self, Sessions, TokenArrival};
use crate::request_queue::EngineView;
use crate::shares::insert;
use crate::status::Status;

/// How long a standby remembers that its source has accepted a token. That only allows large
/// requests, which the source still authorizes.
const AT_SOURCE_MS: u64 = 60_000;

/// A token that a standby has adopted from its source is stored with this prefix, because it is valid
/// only until the takeover.
pub(crate) const ADOPTED: &str = "source ";

/// Issues and verifies tokens for all cores, as configured by `--auth-token`.
pub enum Issuer {
    /// No tokens. Only certificates identify clients.
    None,
    /// Random tokens that the member stores.
    Simple(Sessions),
    /// With the tokens of another issuer that a standby has adopted for its administrators.
    Jwt(Box<Jwt>, Sessions),
}

impl Issuer {
    /// Issues a token for a user who authenticated at `auth_revision`. Also returns an
    /// [`IssuedToken`] if the token must be broadcast to the other members. Fails if tokens are
    /// disabled or there is no private key.
    pub fn issue(
        &self,
        user: &str,
        auth_revision: u64,
        binding: Binding,
        revision: i64,
        now_ms: u64,
    ) -> Result<(String, Option<IssuedToken>), Status> {
        match self {
            Issuer::None => Err(Status::AUTH_FAILED),
            Issuer::Simple(_) => {
                let token = sessions::token(revision);
                let issued =
                    IssuedToken { token: token.clone(), user: user.into(), since: auth_revision };
                self.learn(issued.clone(), now_ms);
                Ok((token, Some(issued)))
            }
            Issuer::Jwt(jwt, _) => Ok((jwt.sign(user, auth_revision, binding)?, None)),
        }
    }

    fn sessions(&self) -> Option<&Sessions> {
        match self {
            Issuer::None => None,
            Issuer::Simple(sessions) | Issuer::Jwt(_, sessions) => Some(sessions),
        }
    }

    /// Registers a token that this or another member has issued or adopted.
    pub fn learn(&self, issued: IssuedToken, now_ms: u64) {
        if let Some(sessions) = self.sessions() {
            sessions.add(issued.token, &issued.user, issued.since, now_ms);
        }
    }

    /// Waits for another member to send this token; see [`TokenArrival`]. Returns `None` if it is
    /// not the kind of token that members broadcast.
    pub(crate) fn arrival<'a>(&'a self, token: &'a str) -> Option<TokenArrival<'a>> {
        match self {
            Issuer::Simple(sessions) => sessions.arrival(token),
            Issuer::None | Issuer::Jwt(..) => None,
        }
    }

    /// Whether issuing or verifying a token must not run on a core.
    pub fn is_slow(&self) -> bool {
        matches!(self, Issuer::Jwt(jwt, _) if jwt.is_slow())
    }

    /// Checks a JWT's signature and expiry.
    pub(crate) fn verify(&self, token: &str, now_ms: u64) -> Option<SignedToken> {
        let Issuer::Jwt(jwt, _) = self else { return None };
        let Claims { principal, binding, left } = jwt.verify(token)?;
        let left_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        Some(SignedToken { principal, binding, until_ms: now_ms.saturating_add(left_ms) })
    }
}

/// The claims of a JWT whose signature is valid.
#[derive(Clone, Debug)]
pub struct SignedToken {
    principal: Principal,
    binding: Option<Binding>,
    until_ms: u64,
}

impl SignedToken {
    pub(crate) fn principal(&self, auth: &Store, view: &EngineView) -> Option<Principal> {
        let Principal { user, revision } = &self.principal;
        if self.is_ahead_of(auth)
            || !auth.is_token_valid(user, *revision)
            || view.now_ms >= self.until_ms
        {
            return None;
        }
        if let Some(Binding { incarnation, credential }) = self.binding {
            let password_hash = &auth.user(user)?.record().password;
            if incarnation != view.incarnation || credential != Binding::digest(password_hash) {
                return None;
            }
        }
        Some(self.principal.clone())
    }

    /// Whether it was issued at a later auth revision. Then this member lags, or the cluster was
    /// restored from an earlier backup.
    pub(crate) fn is_ahead_of(&self, auth: &Store) -> bool {
        self.principal.revision > auth.revision()
    }
}

pub(crate) struct TokenCache {
    issuer: Arc<Issuer>,
    /// Each table is cleared when it exceeds this many tokens.
    cached_max: usize,
    known: RefCell<CacheState>,
    salts: RandomState,
}

#[derive(Default)]
struct CacheState {
    /// The auth revision at which `tokens` were looked up.
    revision: u64,
    /// Simple tokens, each with the time until which it may be cached.
    tokens: HashMap<String, (Principal, u64)>,
    signed: HashMap<String, SignedToken>,
    /// Hashes of signed tokens rejected in the current second. Verifying them again would be
    /// expensive.
    rejected: HashSet<u64>,
    second: u64,
    /// Hashes of tokens that a standby's source has accepted, and when that must be checked again.
    at_source: HashMap<u64, u64>,
    /// Hashes of tokens that the source has issued through this core, and their users.
    source_users: HashMap<u64, Arc<str>>,
}

impl TokenCache {
    pub(crate) fn new(issuer: Arc<Issuer>, cached_max: usize) -> TokenCache {
        TokenCache { issuer, cached_max, known: RefCell::default(), salts: RandomState::new() }
    }

    /// Looks up a simple or an adopted token.
    pub(crate) fn principal(
        &self,
        token: &str,
        auth: &Store,
        view: &EngineView,
    ) -> Option<Principal> {
        if token.starts_with(ADOPTED) {
            return None;
        }
        match self.stored(token, auth, view.now_ms) {
            None if view.follows => self.stored(&format!("{ADOPTED}{token}"), auth, view.now_ms),
            found => found,
        }
    }

    fn stored(&self, token: &str, auth: &Store, now_ms: u64) -> Option<Principal> {
        let sessions = self.issuer.sessions()?;
        let mut known = self.known.borrow_mut();
        if known.revision != auth.revision() || known.tokens.len() > self.cached_max {
            known.revision = auth.revision();
            known.tokens = HashMap::new();
        }
        if let Some((principal, until_ms)) = known.tokens.get(token)
            && now_ms < *until_ms
        {
            return Some(principal.clone());
        }
        known.tokens.remove(token);
        let user = sessions.find(token, auth, now_ms)?.user;
        let principal = Principal { user, revision: auth.revision() };
        let cached = (principal.clone(), now_ms + sessions.grace_ms());
        insert(&mut known.tokens, token.to_owned(), cached, |(_, until_ms)| now_ms < *until_ms);
        Some(principal)
    }

    /// Returns the result of [`Issuer::verify`], or `None` if that must be called.
    pub(crate) fn verified(&self, token: &str, now_ms: u64) -> Option<Option<SignedToken>> {
        if !matches!(*self.issuer, Issuer::Jwt(..)) {
            return Some(None);
        }
        let mut known = self.known.borrow_mut();
        if let Some(signed) = known.signed.get(token) {
            return Some(Some(signed.clone()));
        }
        if std::mem::replace(&mut known.second, now_ms / 1000) != now_ms / 1000 {
            known.rejected.clear();
        }
        if known.rejected.contains(&self.salts.hash_one(token)) {
            return Some(None);
        }
        None
    }

    pub(crate) fn set_verified(&self, token: &str, signed: Option<SignedToken>, now_ms: u64) {
        let mut known = self.known.borrow_mut();
        if known.signed.len() > self.cached_max {
            known.signed.clear();
        }
        match signed {
            Some(signed) => {
                insert(&mut known.signed, token.to_owned(), signed, |it| now_ms < it.until_ms)
            }
            None => drop(known.rejected.insert(self.salts.hash_one(token))),
        }
    }

    pub(crate) fn is_known_at_source(&self, token: &str, now_ms: u64) -> bool {
        let until_ms = self.known.borrow().at_source.get(&self.salts.hash_one(token)).copied();
        until_ms.is_some_and(|until_ms| now_ms < until_ms)
    }

    pub(crate) fn set_known_at_source(&self, token: &str, now_ms: u64) {
        let at_source = &mut self.known.borrow_mut().at_source;
        if at_source.len() > self.cached_max {
            at_source.clear();
        }
        at_source.insert(self.salts.hash_one(token), now_ms + AT_SOURCE_MS);
    }

    /// The user who got this token from the source. It may have expired, so it authorizes nothing.
    pub(crate) fn source_user(&self, token: &str) -> Option<Arc<str>> {
        self.known.borrow().source_users.get(&self.salts.hash_one(token)).cloned()
    }

    pub(crate) fn set_source_user(&self, token: &str, user: &str) {
        let users = &mut self.known.borrow_mut().source_users;
        if users.len() > self.cached_max {
            users.clear();
        }
        users.insert(self.salts.hash_one(token), user.into());
    }
}

#[cfg(test)]
mod tests;
