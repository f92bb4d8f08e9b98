//! The HTTP/2 connections behind one [`Connection`](super::connection::Connection).
//!
//! A member sends GOAWAY only when it shuts down, and another server may then take its address. So
//! its connection is not replaced here. A proxy sends GOAWAY routinely, nginx after 1,000 requests. It
//! also chooses a server for each call, so a new connection to it is as good as the old one:
//!
//! ```text
//! first    watch ──────────────────────────────────────────────────▶ goes on
//!          call 1 … call 999 ─▶ GOAWAY ─▶ call 1000 is a refused stream
//! second                                  └─▶ dial ─▶ call 1000, call 1001 …
//! ```
//!
//! A refused stream was not processed (RFC 9113, 8.7), so even a write can be sent again.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use cored_http2::client::{self, Call, Channel, WeakChannel};
use cored_http2::{Head, Reason};
use cored_proto::call::Error;
use futures_lite::future::or;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::endpoint::Endpoint;
use crate::settings::Settings;

/// Minimum interval between keepalive pings, as in etcd's clients. Members disconnect clients that
/// ping too often, or that ping with no call open.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The close reason used when a keepalive ping times out.
const SILENT: &str = "silent";

/// How often one call is sent. A proxy may accept a single call per connection, while a feed makes 64
/// concurrently.
pub(crate) const SENDS_MAX: usize = 128;

/// Neither cored nor etcd has these headers in a gRPC response. A proxy must add the first one
/// (RFC 9110, 6.6.1).
const PROXY_HEADERS: [&str; 3] = ["date", "server", "via"];

pub(crate) const REFUSED_STREAM: client::Error = client::Error::Reset(Reason::REFUSED_STREAM);

/// For each endpoint, whether it must not be used. If that is all of them, calls fail.
pub type Avoided = watch::Receiver<Vec<bool>>;

/// Completes once the endpoint with this index is avoided.
pub(crate) async fn until_avoided(avoided: Option<Avoided>, index: usize) {
    if let Some(mut avoided) = avoided
        && avoided.wait_for(|it| it.get(index) == Some(&true)).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// All that is needed to connect to one endpoint.
pub(crate) struct Dialer {
    pub(crate) endpoint: Endpoint,
    pub(crate) settings: Settings,
    pub(crate) window_bytes: u32,
    pub(crate) avoided: Option<Avoided>,
    /// The endpoint's index in `avoided`.
    pub(crate) index: usize,
}

impl Dialer {
    /// Waits at most `dial_timeout`. The connection closes when its endpoint is avoided.
    async fn dial(&self) -> Result<Channel, Error> {
        let settings = &self.settings;
        let socket = timeout(settings.dial_timeout, self.endpoint.dial()).await;
        let socket = socket.map_err(timed_out)??;
        let (channel, served) = Channel::new(socket, self.window_bytes, settings.receive_bytes_max);
        let (ping_interval, ping_timeout) = settings.keepalive;
        let avoided = until_avoided(self.avoided.clone(), self.index);
        let weak = channel.downgrade();
        let silence = async move {
            or(keepalive(&weak, ping_interval, ping_timeout), avoided).await;
            weak.upgrade().inspect(|channel| channel.close(SILENT));
        };
        // Drives the connection until it breaks or a ping times out.
        tokio::task::spawn_local(or(served, silence));
        Ok(channel)
    }
}

pub(crate) struct Transport {
    dialer: Dialer,
    /// Where new calls start. An earlier one stays open for as long as its calls.
    channel: RefCell<Channel>,
    is_proxied: Cell<bool>,
    /// Held while dialing, so that concurrent calls share one new connection.
    dialing: Mutex<()>,
}

impl Transport {
    pub(crate) async fn open(dialer: Dialer) -> Result<Transport, Error> {
        let channel = dialer.dial().await?.into();
        Ok(Transport { dialer, channel, is_proxied: false.into(), dialing: Mutex::default() })
    }

    pub(crate) fn address(&self) -> &str {
        &self.dialer.endpoint.address
    }

    pub(crate) fn accepts_calls(&self) -> bool {
        self.channel.borrow().accepts_calls()
    }

    pub(crate) fn is_proxied(&self) -> bool {
        self.is_proxied.get()
    }

    pub(crate) fn note_response(&self, head: &Head) {
        if PROXY_HEADERS.into_iter().any(|name| head.get(name).is_some()) {
            self.is_proxied.set(true);
        }
    }

    /// Starts a call. If this fails, nothing was sent.
    pub(crate) async fn start(&self, head: &Rc<Head>) -> Result<Call, Error> {
        for _ in 0..SENDS_MAX {
            let channel = self.channel.borrow().clone();
            match channel.start(head, Bytes::new(), false).await {
                Err(error) if error == REFUSED_STREAM && self.is_proxied() => self.renew().await?,
                started => return started.map_err(call_error),
            }
        }
        Err(call_error(REFUSED_STREAM))
    }

    async fn renew(&self) -> Result<(), Error> {
        let _dialing = self.dialing.lock().await;
        if self.accepts_calls() || !self.is_proxied() {
            return Ok(());
        }
        match self.dialer.dial().await {
            Ok(channel) => {
                self.channel.replace(channel);
                Ok(())
            }
            Err(error) => {
                // The calls that wait for the lock must not each dial in turn.
                self.is_proxied.set(false);
                Err(Error::Broken(format!("the proxy has closed the connection: {error}")))
            }
        }
    }
}

pub(crate) fn call_error(error: client::Error) -> Error {
    match error {
        client::Error::Status { code, message } => Error::Status { code, message },
        client::Error::Http(status) => Error::from_http_status(status),
        client::Error::NotGrpc(why) => Error::NotGrpc(why),
        client::Error::TooLarge { len, max } => Error::TooLarge { len, max },
        client::Error::Lost(why) if why == SILENT => Error::Silent,
        broken => Error::Broken(broken.to_string()),
    }
}

pub(crate) fn timed_out<E>(_: E) -> Error {
    Error::Connect(io::ErrorKind::TimedOut.into())
}

/// Sends keepalive pings, and completes when one times out.
async fn keepalive(channel: &WeakChannel, every: Duration, ping_timeout: Duration) {
    let mut pinged_at = None;
    loop {
        sleep(if pinged_at.is_some() { ping_timeout } else { every.max(PING_INTERVAL_MIN) }).await;
        // All handles are gone, so the connection is closing anyway.
        let Some(channel) = channel.upgrade() else { return std::future::pending().await };
        let heard = channel.last_received();
        if pinged_at.take() == Some(heard) {
            return;
        }
        if channel.open_calls() > 0 {
            channel.ping();
            pinged_at = Some(heard);
        }
    }
}
