//! Finds out when the certificates in this member's flags expire, for `/metrics`. A thread reads the
//! files again and again, because they can be replaced at any time and a core must not wait for them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use cored_config::Config;

const INTERVAL: Duration = Duration::from_secs(10);

static EXPIRIES: Mutex<Vec<(String, i64)>> = Mutex::new(Vec::new());

/// Each readable file, with the Unix time in seconds at which it expires.
pub(super) fn expiries() -> Vec<(String, i64)> {
    EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Starts the thread, if there are any certificates.
pub(super) fn watch(config: &Config) {
    let (own, follow) = ([&config.client_tls, &config.peer_tls], config.follow.as_deref());
    let pairs =
        own.iter().flat_map(|it| [&it.pair, &it.client_pair]).chain(follow.map(|it| &it.pair));
    let bundles =
        own.iter().map(|it| &it.trusted_ca_file).chain(follow.map(|it| &it.trusted_ca_file));
    let mut files: BTreeMap<PathBuf, bool> =
        bundles.flatten().map(|path| (path.clone(), true)).collect();
    files.extend(pairs.flatten().map(|pair| (pair.cert_file.clone(), false)));
    if files.is_empty() {
        return;
    }
    let update = move || {
        let expiry = |(path, is_bundle): (&PathBuf, &bool)| {
            Some((path.display().to_string(), cored_net::tls::expiry_s(path, *is_bundle)?))
        };
        let found = files.iter().filter_map(expiry).collect();
        *EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner) = found;
    };
    update();
    let run = move || {
        loop {
            thread::sleep(INTERVAL);
            update();
        }
    };
    if let Err(error) = thread::Builder::new().name("certificates".into()).spawn(run) {
        tracing::warn!(%error, "cannot watch when the certificates expire");
    }
}
