//! Finds out whether a member serves, and otherwise what exactly was observed. Everything that acts
//! or advises on a member being down uses this, so that a rejection is never taken for a loss.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cored_proto::etcdserverpb::StatusRequest;
use futures_lite::future::or;
use rustls::{CertificateError, ClientConnection};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::{Call, Client, ClusterIdentity, Down, Endpoint, Error, Reason, UNAVAILABLE, unary};
use cored_net::tls::{self, Trust};

/// If the read is pending for this long, a call that needs no quorum shows whether the member runs.
const GREETING_DELAY: Duration = Duration::from_millis(200);

/// The gRPC codes for an invalid argument, a denied permission and a missing authentication.
const DENIALS: [u32; 3] = [3, 7, 16];

impl Client {
    /// Makes the linearizable call `read` at the first endpoint, without the usual retries. `Ok` means
    /// that the member is serving. Takes at most `command_timeout`, and twice `dial_timeout` more to
    /// explain a failure. Afterwards, [`Client::pin`] says which cluster has responded.
    pub async fn probe<C: Call>(&self, read: &C) -> Result<C::Response, Down> {
        let within = self.settings.command_timeout;
        let responds = Cell::new(false);
        let greet = async {
            sleep(GREETING_DELAY).await;
            responds.set(match self.greet().await {
                Err(error @ Error::Status { .. }) => !error.is_proxy_failure(),
                greeted => greeted.is_ok(),
            });
            std::future::pending().await
        };
        match timeout(within, or(self.read_once(read), greet)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(self.explain(error).await),
            Err(_) if responds.get() => Err(Down::NoQuorum),
            Err(_) => {
                Err(Down::Silent { why: format!("timed out after {within:?}"), is_closed: false })
            }
        }
    }

    /// Keeps the connection only after a success, because its token or its socket may be stale.
    /// Each connection may reach any cluster.
    pub(super) async fn read_once<C: Call>(&self, read: &C) -> Result<C::Response, Error> {
        loop {
            let kept = self.open.take();
            let is_new = kept.is_none();
            let login = match kept {
                Some(login) => login,
                None => {
                    self.pin.set(ClusterIdentity::default());
                    self.connect_first().await?
                }
            };
            let response = async {
                let mut stream = login.connection.start(C::PATH, login.token.as_deref()).await?;
                unary(&mut stream, read, self.settings.send_bytes_max).await
            };
            let response = response.await;
            if response.is_ok() {
                self.open.replace(Some(login));
            }
            if response.is_ok() || is_new {
                return response;
            }
        }
    }

    async fn greet(&self) -> Result<(), Error> {
        let connection = self.dial(0).await?;
        let mut stream = connection.start(StatusRequest::PATH, None).await?;
        unary(&mut stream, &StatusRequest {}, usize::MAX).await.map(drop)
    }

    async fn explain(&self, error: Error) -> Down {
        let error = if let Error::Authentication(error) = error { *error } else { error };
        let rejected = |reason| Down::Rejected(reason, error.to_string());
        let silent = |is_closed| Down::Silent { why: error.to_string(), is_closed };
        match &error {
            error if error.is_proxy_failure() => silent(false),
            Error::Status { code: UNAVAILABLE, .. } => Down::NoQuorum,
            Error::Status { message, .. } if message.ends_with("for learner") => Down::NoQuorum,
            Error::Status { code, .. } if DENIALS.contains(code) => rejected(Reason::Credentials),
            Error::Status { .. } if !error.is_unimplemented() => rejected(Reason::Other),
            Error::Status { .. } | Error::NotGrpc(_) => rejected(Reason::NotEtcd),
            Error::Connect(cause) if let Some(reason) = tls_reason(cause) => rejected(reason),
            Error::Connect(cause) if cause.kind() == io::ErrorKind::ConnectionRefused => {
                silent(true)
            }
            Error::Connect(cause) if cause.kind() == io::ErrorKind::TimedOut => silent(false),
            // A closed connection can come from a server that rejects us, or from a proxy without one.
            _ => {
                let url = &self.settings.endpoints[0];
                let within = self.settings.dial_timeout;
                let Ok(endpoint) = Endpoint::new(url, None) else { return silent(false) };
                let is_plain = self.endpoint(url).is_ok_and(|it| it.tls.is_none());
                match first_byte(&endpoint, &tls_hello(&endpoint), within).await {
                    Some(TLS_ALERT | TLS_HANDSHAKE) if is_plain => {
                        Down::Rejected(Reason::Tls, "it requires https:// and a certificate".into())
                    }
                    Some(TLS_ALERT | TLS_HANDSHAKE) => rejected(Reason::Tls),
                    Some(_) => rejected(if is_plain { Reason::NotEtcd } else { Reason::Tls }),
                    None => match first_byte(&endpoint, b"GET / HTTP/1.0\r\n\r\n", within).await {
                        Some(_) => rejected(if is_plain { Reason::NotEtcd } else { Reason::Tls }),
                        None => silent(false),
                    },
                }
            }
        }
    }
}

/// The first byte of a TLS record of these types.
const TLS_ALERT: u8 = 21;
const TLS_HANDSHAKE: u8 = 22;

fn tls_reason(error: &io::Error) -> Option<Reason> {
    use CertificateError::{NotValidForName, NotValidForNameContext};
    Some(match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) => {
            Reason::Name
        }
        _ => Reason::Tls,
    })
}

/// Whether a member responds at the peer URL `url`. It needs no credentials: for `https`, the start of
/// a handshake suffices. Otherwise the response must be cored's to `greeting`, which starts with the
/// same magic bytes, or etcd's, because a proxy responds without a member too.
pub async fn probe_peer(url: &str, greeting: &[u8], within: Duration) -> bool {
    let Ok(endpoint) = Endpoint::new(url, None) else { return false };
    if url.starts_with("https://") {
        let first = first_byte(&endpoint, &tls_hello(&endpoint), within).await;
        return matches!(first, Some(TLS_ALERT | TLS_HANDSHAKE));
    }
    if let Some(magic) = exchange(&endpoint, greeting, 4, within).await
        && greeting.starts_with(&magic)
    {
        return true;
    }
    let page = exchange(&endpoint, b"GET /version HTTP/1.0\r\n\r\n", 4096, within).await;
    page.is_some_and(|page| String::from_utf8_lossy(&page).contains("etcdserver"))
}

/// A `ClientHello`, or nothing if the endpoint has no valid host name.
fn tls_hello(endpoint: &Endpoint) -> Vec<u8> {
    let hello = || {
        let config = Arc::new(tls::client(Trust::All, None).ok()?);
        let mut hello = Vec::new();
        ClientConnection::new(config, endpoint.tls_name().ok()?)
            .ok()?
            .write_tls(&mut hello)
            .ok()?;
        Some(hello)
    };
    hello().unwrap_or_default()
}

async fn first_byte(endpoint: &Endpoint, request: &[u8], within: Duration) -> Option<u8> {
    Some(exchange(endpoint, request, 1, within).await?[0])
}

/// Sends `request`, and returns up to `len` of the first bytes that arrive. etcd does not close the
/// connection, so this cannot wait for the end.
async fn exchange(
    endpoint: &Endpoint,
    request: &[u8],
    len: usize,
    within: Duration,
) -> Option<Vec<u8>> {
    let exchange = async {
        let mut socket = endpoint.dial().await.ok()?;
        let mut response = vec![0; len];
        socket.write_all(request).await.ok()?;
        let count = socket.read(&mut response).await.ok()?;
        (count > 0).then(|| response[..count].to_vec())
    };
    timeout(within, exchange).await.ok()?
}
