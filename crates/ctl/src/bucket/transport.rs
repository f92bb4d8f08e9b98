//! Sends the HTTP requests of `object_store`, and retries them.
//!
//! That crate's own client limits the duration of a request, and so fails on a slow link however well
//! the bytes flow. Its read timeout does the same to an upload, because it runs from the start of the
//! request. This client fails a request only if no byte moves.
//!
//! Every request may be repeated. The only one whose result then changes is a conditional upload, which
//! finds its own object.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cored_config::go;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{Certificate, Proxy};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The delay before a retry doubles within this range. Ten attempts thus take 9 to 18 s.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(4);

/// A request fails once this many of its attempts have timed out.
pub const TIMEOUTS_MAX: u32 = 4;

/// The unit in which the progress of an upload is noticed.
const CHUNK_BYTES: usize = 32 << 10;

/// For a response that is not an object. A listing has a thousand names of up to 1 KiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The codes after which S3's error reference or AWS's SDKs retry, whatever the status. S3 sends some with
/// 400, and some with 200 if it has begun its response.
const TRANSIENT_CODES: [&str; 12] = [
    "InternalError",
    "ServiceUnavailable",
    "SlowDown",
    "RequestTimeout",
    "Throttling",
    "ThrottlingException",
    "RequestLimitExceeded",
    "IDPCommunicationError",
    // The upload was truncated or corrupted on its way.
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "XAmzContentChecksumMismatch",
];

/// Creates the clients for a store and for the services that have its credentials.
#[derive(Clone, Debug)]
pub struct Connector {
    /// How long a request may go without progress.
    pub timeout: Duration,
    pub attempts_max: u32,
    /// If set, these are trusted in place of the system's CAs.
    pub roots: Option<Vec<Certificate>>,
    pub accepts_invalid_certificates: bool,
    /// If set, it takes the place of `HTTPS_PROXY`.
    pub proxy: Option<Proxy>,
    /// Whether the store has an `http://` URL.
    pub is_plain: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // `object_store` overrides these two options for some sources of credentials.
        let option = |key| options.get_config_value(&key).expect("it has a default");
        let allows_http = option(ClientConfigKey::AllowHttp) == "true";
        let connect_timeout = go::parse_duration(&option(ClientConfigKey::ConnectTimeout));
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("coredctl/", env!("CARGO_PKG_VERSION")))
            .http1_only()
            .https_only(!allows_http)
            .connect_timeout(connect_timeout.expect("the variable was checked"))
            .tcp_user_timeout(None)
            .tls_danger_accept_invalid_certs(self.accepts_invalid_certificates);
        if let Some(roots) = &self.roots {
            builder = builder.tls_certs_only(roots.clone());
        } else if self.is_plain && allows_http {
            // The system may have no CAs, which would be an error.
            builder = builder.tls_certs_only([]);
        }
        if let Some(proxy) = &self.proxy {
            builder = builder.proxy(proxy.clone());
        }
        let client = builder.build().map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: Box::new(error),
        })?;
        let Connector { timeout, attempts_max, .. } = *self;
        Ok(HttpClient::new(Transport { client, timeout, attempts_max }))
    }
}

/// Why an attempt has failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("timed out after {0:?} without progress")]
    Timeout(Duration),
    #[error(transparent)]
    Connection(reqwest::Error),
    #[error("{status}: {body}")]
    Transient { status: StatusCode, body: String },
    #[error("the response has more than {RESPONSE_BYTES_MAX} bytes")]
    TooLarge,
}

impl Error {
    fn is_transient(&self) -> bool {
        match self {
            Error::Timeout(_) | Error::Transient { .. } => true,
            Error::TooLarge => false,
            // Neither `reqwest` nor `io::Error` exposes the type of a TLS error.
            Error::Connection(error) => {
                !error.is_builder() && !format!("{error:?}").contains("InvalidCertificate")
            }
        }
    }
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Error {
        // The URL of a request for credentials has a secret.
        Error::Connection(error.without_url())
    }
}

impl From<Error> for HttpError {
    fn from(error: Error) -> HttpError {
        HttpError::new(HttpErrorKind::Unknown, error)
    }
}

#[derive(Debug)]
struct Transport {
    client: reqwest::Client,
    timeout: Duration,
    attempts_max: u32,
}

#[async_trait]
impl HttpService for Transport {
    /// A response that asks for a retry is never returned. If the last attempt gets one, that is an
    /// error, because `object_store` would report a 409 as an object that exists.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut limit = self.timeout;
        let mut backoff = BACKOFF_MIN;
        let mut attempts = 0;
        let mut timeouts = 0;
        loop {
            let error = match self.attempt(&request, limit).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let has_timed_out = matches!(error, Error::Timeout(_));
            attempts += 1;
            timeouts += u32::from(has_timed_out);
            if !error.is_transient() || attempts >= self.attempts_max || timeouts >= TIMEOUTS_MAX {
                return Err(error.into());
            }
            if has_timed_out {
                let path = request.uri().path();
                eprintln!("Warning: {} {path} {error}; retrying", request.method());
                // A proxy may accept a whole upload immediately, and forward it slowly.
                if request.body().content_length() > CHUNK_BYTES {
                    limit = limit.saturating_mul(2);
                }
            }
            let random = getrandom::u32().expect("the operating system has random bytes");
            sleep(backoff / 2 + (backoff / 2).mul_f64(f64::from(random) / f64::from(u32::MAX)))
                .await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }
}

impl Transport {
    async fn attempt(&self, request: &HttpRequest, limit: Duration) -> Result<HttpResponse, Error> {
        let mut received = self.send(request, limit).await?;
        let status = received.status();
        let headers = received.headers().clone();
        let body = if status.is_success() && request.headers().contains_key(http::header::RANGE) {
            // An object is streamed. Whoever reads it resumes after an error.
            let frames = stream::try_unfold(received, move |mut received| async move {
                let chunk = next_chunk(&mut received, limit).await?;
                Ok::<_, HttpError>(chunk.map(|chunk| (Frame::data(chunk), received)))
            });
            HttpResponseBody::new(StreamBody::new(frames))
        } else {
            let mut body = Vec::new();
            while let Some(chunk) = next_chunk(&mut received, limit).await? {
                if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                    return Err(Error::TooLarge);
                }
                body.extend_from_slice(&chunk);
            }
            let text = String::from_utf8_lossy(&body);
            if asks_for_retry(status, &text) {
                return Err(Error::Transient { status, body: text.into_owned() });
            }
            HttpResponseBody::from(body)
        };
        let mut response = HttpResponse::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Ok(response)
    }

    /// Sends a request, and waits for the head of its response.
    ///
    /// An upload makes progress when the socket accepts a chunk. The last megabytes then wait in buffers,
    /// where their progress is invisible. The limit therefore grows by the time that the upload has taken.
    async fn send(
        &self,
        request: &HttpRequest,
        limit: Duration,
    ) -> Result<reqwest::Response, Error> {
        let began = Instant::now();
        let progress_ms = Arc::new(AtomicU64::new(0));
        let body = if let Some(bytes) = request.body().as_bytes() {
            reqwest::Body::from(bytes.clone())
        } else {
            let progress_ms = Arc::clone(&progress_ms);
            let chunks = request.body().clone().into_data_stream().map_ok(chunks).try_flatten();
            reqwest::Body::wrap_stream(chunks.inspect(move |_| {
                progress_ms.store(began.elapsed().as_millis() as u64, Ordering::Relaxed);
            }))
        };
        let builder = self.client.request(request.method().clone(), request.uri().to_string());
        let mut response = pin!(builder.headers(request.headers().clone()).body(body).send());
        loop {
            let seen_ms = progress_ms.load(Ordering::Relaxed);
            let taken = Duration::from_millis(seen_ms);
            if let Ok(response) = timeout_at(began + 2 * taken + limit, &mut response).await {
                return Ok(response?);
            }
            if progress_ms.load(Ordering::Relaxed) == seen_ms {
                return Err(Error::Timeout(taken + limit));
            }
        }
    }
}

fn chunks(bytes: Bytes) -> impl futures_util::Stream<Item = Result<Bytes, HttpError>> {
    let starts = (0..bytes.len()).step_by(CHUNK_BYTES);
    stream::iter(starts.map(move |at| Ok(bytes.slice(at..bytes.len().min(at + CHUNK_BYTES)))))
}

async fn next_chunk(
    response: &mut reqwest::Response,
    limit: Duration,
) -> Result<Option<Bytes>, Error> {
    Ok(timeout(limit, response.chunk()).await.map_err(|_| Error::Timeout(limit))??)
}

/// A 409 means that another operation on the object was under way, and that nothing was stored.
fn asks_for_retry(status: StatusCode, body: &str) -> bool {
    // XML escapes the brackets in the names of a listing.
    let has_code = |code: &&str| body.contains(&format!("<Code>{code}</Code>"));
    matches!(status.as_u16(), 408 | 409 | 429 | 500 | 502..) || TRANSIENT_CODES.iter().any(has_code)
}
