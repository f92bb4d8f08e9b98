//! Makes a new TLS handshake with the source, to see what an open connection no longer shows.
//!
//! The proxy presents `--follow-cert` for every client, so this member admits clients in the source's
//! place. The flags ensure that it requires a certificate. The handshake shows whether it also trusts a
//! CA that the source does not, and whether the two still accept each other's certificates. The proxy
//! forwards nothing until a handshake has shown that it trusts no such CA.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use cored_client::{Client, Settings};
use cored_config::tls::Tls;
use cored_net::tls::AcceptedIssuers;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::error::Error;

/// The first bytes of an HTTP/2 client: the preface, and empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

static IS_PROXY_BLOCKED: AtomicBool = AtomicBool::new(false);

/// Whether this member may admit clients that the source rejects, and must not forward their calls.
pub(crate) fn is_proxy_blocked() -> bool {
    IS_PROXY_BLOCKED.load(SeqCst)
}

/// Blocks the proxy until a [`check`] succeeds.
pub(crate) fn block_proxy() {
    IS_PROXY_BLOCKED.store(true, SeqCst);
}

/// Asks the first endpoint that responds. `clients` says whom this member admits. Blocks the thread.
///
/// A source that is down is no error here, because other conditions report it.
pub(crate) fn check(settings: &Settings, clients: &Tls) -> Result<(), Error> {
    let client = Client::new(settings.clone());
    let own = settings.tls.as_ref().and_then(|tls| tls.pair.as_ref());
    let runtime = cored_client::runtime()?;
    let mut plaintext = 0;
    for url in &settings.endpoints {
        let Ok(mut endpoint) = client.endpoint(url) else { continue };
        let Some(issuers) = endpoint.tls.as_mut().map(AcceptedIssuers::record) else {
            plaintext += 1;
            continue;
        };
        let greet = async {
            let mut socket = endpoint.dial().await?;
            // With TLS 1.3, only the first read shows whether the source accepts the certificate.
            let sent = socket.write_all(PREFACE).await;
            socket.read_u8().await?;
            Ok::<_, cored_client::Error>(sent?)
        };
        let greeted = runtime.block_on(async { timeout(settings.dial_timeout, greet).await });
        if let Some(own) = own
            && let Some(bundle) = &clients.trusted_ca_file
            && let Ok(Some(authority)) = issuers.missing_from(bundle, &own.cert_file)
        {
            block_proxy();
            return Err(Error::ForeignAuthority { authority, bundle: bundle.clone() });
        }
        match greeted {
            Ok(Ok(())) => {
                IS_PROXY_BLOCKED.store(false, SeqCst);
                return Ok(());
            }
            Ok(Err(cored_client::Error::Connect(source)))
                if source.kind() == io::ErrorKind::InvalidData =>
            {
                return Err(Error::Handshake { endpoint: url.clone(), source });
            }
            _ => {}
        }
    }
    if plaintext == settings.endpoints.len() {
        // The source never sees the certificate.
        IS_PROXY_BLOCKED.store(false, SeqCst);
    }
    Ok(())
}
