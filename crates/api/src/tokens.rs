//! Auth tokens, which clients send with every call. Each core caches the token-to-user mapping, so
//! most requests need neither a lock nor a signature check.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use cored_store::auth::{IssuedToken, Principal, Store};

use super::jwt::Jwt;
use super::sessions::{self, Sessions, TokenArrival};
use super::status::Status;

/// The cache is cleared when it exceeds this many tokens.
const CACHED_MAX: usize = 100_000;

/// Issues and verifies tokens for all cores, as configured by `--auth-token`.
pub enum Issuer {
    /// No tokens. Only certificates identify clients.
    None,
    /// Random tokens that the member stores.
    Simple(Sessions),
    Jwt(Jwt),
}

impl Issuer {
    /// Issues a token for a user who authenticated at `auth_revision`. Also returns an
    /// [`IssuedToken`] if the token must be broadcast to the other members. Fails if tokens are
    /// disabled or there is no private key.
    pub fn issue(
        &self,
        user: &str,
        auth_revision: u64,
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
            Issuer::Jwt(jwt) => Ok((jwt.sign(user, auth_revision)?, None)),
        }
    }

    /// Registers a simple token issued by this or another member.
    pub fn learn(&self, issued: IssuedToken, now_ms: u64) {
        if let Issuer::Simple(sessions) = self {
            sessions.add(issued.token, &issued.user, issued.since, now_ms);
        }
    }

    /// Waits for another member to send this token; see [`TokenArrival`]. Returns `None` if it is
    /// not the kind of token that members broadcast.
    pub(super) fn arrival<'a>(&'a self, token: &'a str) -> Option<TokenArrival<'a>> {
        match self {
            Issuer::Simple(sessions) => sessions.arrival(token),
            Issuer::None | Issuer::Jwt(_) => None,
        }
    }

    /// Returns the token's user and the time until which the core may cache it.
    fn look_up(&self, token: &str, auth: &Store, now_ms: u64) -> Option<(Principal, u64)> {
        match self {
            Issuer::None => None,
            Issuer::Simple(sessions) => {
                let session = sessions.find(token, auth, now_ms)?;
                let principal = Principal { user: session.user, revision: auth.revision() };
                Some((principal, now_ms + sessions.grace_ms()))
            }
            Issuer::Jwt(jwt) => {
                let (principal, left) = jwt.verify(token)?;
                // A token from a later auth revision cannot be checked against this member's users
                // yet, so only older tokens can be rejected here.
                let Principal { user, revision } = &principal;
                if *revision <= auth.revision() && !auth.is_token_valid(user, *revision) {
                    return None;
                }
                let left_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
                Some((principal, now_ms.saturating_add(left_ms)))
            }
        }
    }
}

pub(super) struct TokenCache {
    issuer: Arc<Issuer>,
    known: RefCell<CacheState>,
    salts: RandomState,
}

#[derive(Default)]
struct CacheState {
    /// The auth revision at which `tokens` were looked up.
    revision: u64,
    tokens: HashMap<String, (Principal, u64)>,
    /// Hashes of signed tokens rejected in the current second. Verifying them again would be
    /// expensive.
    rejected: HashSet<u64>,
    second: u64,
}

impl TokenCache {
    pub(super) fn new(issuer: Arc<Issuer>) -> TokenCache {
        TokenCache { issuer, known: RefCell::default(), salts: RandomState::new() }
    }

    pub(super) fn issuer(&self) -> &Issuer {
        &self.issuer
    }

    pub(super) fn principal(&self, token: &str, auth: &Store, now_ms: u64) -> Option<Principal> {
        let mut known = self.known.borrow_mut();
        if known.revision != auth.revision() || known.tokens.len() > CACHED_MAX {
            *known = CacheState { revision: auth.revision(), ..CacheState::default() };
        }
        if let Some((principal, until_ms)) = known.tokens.get(token)
            && now_ms < *until_ms
        {
            return Some(principal.clone());
        }
        known.tokens.remove(token);
        let (hash, second) = (self.salts.hash_one(token), now_ms / 1000);
        if known.second != second {
            known.second = second;
            known.rejected.clear();
        }
        if known.rejected.contains(&hash) {
            return None;
        }
        let Some((principal, until_ms)) = self.issuer.look_up(token, auth, now_ms) else {
            if let Issuer::Jwt(_) = *self.issuer {
                known.rejected.insert(hash);
            }
            return None;
        };
        known.tokens.insert(token.to_owned(), (principal.clone(), until_ms));
        Some(principal)
    }
}

#[cfg(test)]
mod tests;
