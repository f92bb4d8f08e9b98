//! Passes calls of clients on to the source: encoded messages in both directions, with the token and the other metadata.
//! It does not know what they mean.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cored_proto::Method;
use futures_lite::future::or;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use crate::api::Caller;
use crate::api::status::{Code, Status};
use crate::client::{Client, Error, Settings, Stream, UNAVAILABLE};
use crate::sizes::MESSAGE_BYTES_MAX;

/// Messages of a streaming call that wait, in each direction.
pub(super) const MESSAGES_MAX: usize = 16;

/// A response to a write cannot be requested again, so it cannot wait for memory. Up to this size it needs none.
const WRITTEN_BYTES: usize = 16 << 20;

/// Answers up to this length need no other memory than that which the caller has reserved.
const SHORT_BYTES: usize = 1 << 20;

/// The memory that all longer answers share. One answer can have all of it; the others wait. An even larger one takes
/// all of it.
const LONG_BYTES: usize = 256 << 20;

/// A stream ends when its client has taken no message for this time, although some wait. Unread messages use up what the
/// source may send to others on the same connection.
const UNREAD_MAX: Duration = Duration::from_secs(10);

/// A call of a client.
#[derive(Debug)]
pub(super) struct Passed {
    path: String,
    metadata: Vec<(&'static str, String)>,
    body: Body,
}

#[derive(Debug)]
pub(super) enum Body {
    /// A unary call. If it changes nothing, it can be made again.
    Only {
        request: Bytes,
        is_read: bool,
        answer: oneshot::Sender<Result<Bytes, Status>>,
    },
    Stream {
        requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<Result<Bytes, Status>>,
    },
}

impl Passed {
    pub(super) fn new(method: &Method, caller: &Caller, body: Body) -> Passed {
        let version = caller.client_api_version.clone();
        let leader = caller.requires_leader.then(|| "true".to_owned());
        let metadata = [
            ("token", caller.token.clone()),
            ("client-api-version", version),
            ("hasleader", leader),
        ];
        let metadata = metadata.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let path = format!("/{}/{}", method.service, method.name);
        Passed { path, metadata: metadata.collect(), body }
    }

    async fn run(self, source: &Client, long: &Arc<Semaphore>) {
        let Passed { path, metadata, body } = self;
        let metadata: Vec<_> =
            metadata.iter().map(|(name, value)| (*name, value.as_str())).collect();
        match body {
            Body::Only { request, is_read, mut answer } => {
                let work =
                    async { Some(only(source, &path, &metadata, &request, is_read, long).await) };
                let gone = async {
                    answer.closed().await;
                    None
                };
                if let Some(answered) = or(gone, work).await {
                    // The client may have gone.
                    let _ = answer.send(answered.map_err(status));
                }
            }
            Body::Stream { mut requests, responses } => {
                let gone = async {
                    responses.closed().await;
                    Ok(())
                };
                let work = async {
                    let mut stream = source.open_with(&path, &metadata).await?;
                    exchange(source, &mut stream, &mut requests, &responses).await
                };
                if let Err(error) = or(gone, work).await {
                    let _ = responses.send(Err(status(error))).await;
                }
            }
        }
    }
}

/// Makes a unary call. Its length is known when an answer begins to arrive. If it is long, the call is made again as soon
/// as there is memory for it.
async fn only(
    source: &Client,
    path: &str,
    metadata: &[(&str, &str)],
    request: &Bytes,
    is_read: bool,
    long: &Arc<Semaphore>,
) -> Result<Bytes, Error> {
    let permits = |bytes: usize| bytes.min(LONG_BYTES) as u32;
    let (mut bytes_max, mut memory) = (if is_read { SHORT_BYTES } else { WRITTEN_BYTES }, None);
    loop {
        let mut stream = source.open_with(path, metadata).await?;
        let mut answer = stream.only_encoded(request, bytes_max).await;
        if let Err(Error::TooLong { len, .. }) = answer
            && !is_read
            && let Ok(reserved) = Arc::clone(long).try_acquire_many_owned(permits(len))
        {
            memory = Some(reserved);
            answer = stream.resume_only(len).await;
        }
        match answer {
            Err(Error::TooLong { len, .. }) if is_read && len <= MESSAGE_BYTES_MAX => {
                drop(memory.take());
                // Until then it may grow.
                bytes_max = len + len / 8;
                let reserved = Arc::clone(long).acquire_many_owned(permits(bytes_max)).await;
                memory = Some(reserved.expect("it is never closed"));
            }
            Err(error) => {
                source.note_failure(&stream, &error);
                return Err(error);
            }
            Ok(message) => return Ok(Bytes::from_owner(Answer { message, _memory: memory })),
        }
    }
}

/// An answer, with its memory until the client has received it.
struct Answer {
    message: Bytes,
    _memory: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// Passes messages until the source has ended the call.
async fn exchange(
    source: &Client,
    stream: &mut Stream,
    requests: &mut mpsc::Receiver<Bytes>,
    responses: &mpsc::Sender<Result<Bytes, Status>>,
) -> Result<(), Error> {
    enum Next {
        Request(Option<Bytes>),
        Response(Option<Bytes>),
    }
    let mut asks = true;
    loop {
        let request = async {
            match asks {
                true => Ok(Next::Request(requests.recv().await)),
                false => std::future::pending().await,
            }
        };
        let response = async { stream.next_encoded().await.map(Next::Response) };
        let next = or(request, response).await;
        match next.inspect_err(|error| source.note_failure(stream, error))? {
            Next::Request(Some(message)) => stream.send_encoded(&message, false),
            Next::Request(None) => {
                stream.end();
                asks = false;
            }
            Next::Response(None) => return Ok(()),
            Next::Response(Some(message)) => {
                // The client may have gone.
                if timeout(UNREAD_MAX, responses.send(Ok(message))).await.is_err() {
                    let message = "the client does not read its messages".to_owned();
                    return Err(Error::Status { code: UNAVAILABLE, message });
                }
            }
        }
    }
}

/// The status of the source, or one that lets the client try again.
fn status(error: Error) -> Status {
    match error {
        Error::Status { code, message } => {
            Status { code: Code::of_number(code), message: message.into() }
        }
        error => Status { code: Code::Unavailable, message: format!("the source: {error}").into() },
    }
}

/// Passes calls on until the member ends. Calls whose clients may read slowly have a connection of their own, so that they
/// delay nothing else.
pub(super) async fn run(settings: Settings, mut calls: mpsc::UnboundedReceiver<Passed>) {
    let settings = Settings { login: None, ..settings };
    let [streams, others] = [settings.clone(), settings].map(|it| Rc::new(Client::new(it)));
    let long = Arc::new(Semaphore::new(LONG_BYTES));
    while let Some(call) = calls.recv().await {
        let is_short =
            matches!(call.body, Body::Only { .. }) || call.path.ends_with("/LeaseKeepAlive");
        let source = if is_short { &others } else { &streams };
        let (source, long) = (Rc::clone(source), Arc::clone(&long));
        tokio::task::spawn_local(async move { call.run(&source, &long).await });
    }
}
