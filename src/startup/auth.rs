//! Sets up the authentication state that all cores share: the token issuer and the threads for
//! passwords and signatures.

use std::sync::Arc;
use std::thread;

use cored_api::auth::jwt::Jwt;
use cored_api::auth::passwords::Passwords;
use cored_api::auth::sessions::Sessions;
use cored_api::auth::signatures::Signatures;
use cored_api::auth::tokens::Issuer;
use cored_config::{AuthToken, Config};
use cored_engine::memory::MemoryPlan;

use crate::failure::{Failure, system};
use crate::memory::budgets;

/// Niceness of the hashing threads. It gives other requests priority, but must stay low because
/// many clients time out authentication after five seconds. With twelve busy processes per CPU,
/// authentication took 0.8 s at this niceness and 3 s at niceness 10.
const NICENESS: i32 = 5;

const CORES_PER_THREAD: u16 = 4;

pub(super) fn issuer(config: &Config, plan: &MemoryPlan) -> Result<Issuer, Failure> {
    let tokens_max = budgets::tokens_max(plan);
    let sessions = Sessions::new(config.auth_token_ttl, tokens_max);
    Ok(match &config.auth_token {
        AuthToken::None => Issuer::None,
        AuthToken::Simple => Issuer::Simple(sessions),
        AuthToken::Jwt(options) => Issuer::Jwt(Jwt::open(options)?.into(), sessions),
    })
}

/// Starts the hashing threads, which run until the process exits.
pub(super) fn start_hashing(config: &Config) -> Result<Arc<Passwords>, Failure> {
    let passwords = Arc::new(Passwords::new(config.bcrypt_cost));
    for number in 0..config.cores.div_ceil(CORES_PER_THREAD) {
        let passwords = Arc::clone(&passwords);
        let work = move || {
            // On Linux this affects only the calling thread. A failure merely slows the cores down.
            let _ = rustix::process::setpriority_process(None, NICENESS);
            passwords.work()
        };
        let started = thread::Builder::new().name(format!("passwords-{number}")).spawn(work);
        started.map_err(system("start a password hashing thread"))?;
    }
    Ok(passwords)
}

/// Starts the threads that sign and verify tokens, if there is a key pair to do that with.
pub(super) fn start_signing(config: &Config, issuer: &Issuer) -> Result<Arc<Signatures>, Failure> {
    let signatures = Arc::new(Signatures::default());
    if !issuer.is_slow() {
        return Ok(signatures);
    }
    for number in 0..config.cores.div_ceil(CORES_PER_THREAD) {
        let signatures = Arc::clone(&signatures);
        let thread = thread::Builder::new().name(format!("signatures-{number}"));
        thread.spawn(move || signatures.work()).map_err(system("start a signing thread"))?;
    }
    Ok(signatures)
}
