//! A gRPC proxy that behaves like nginx: it has a connection to its target for each call, responds with
//! 502 while that is down, and sends GOAWAY after a number of calls. It runs until the process exits.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderValue, Request, Response};
use tokio::net::{TcpListener, TcpStream};

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

pub struct Proxy {
    pub port: u16,
    state: Arc<State>,
}

struct State {
    target: u16,
    calls_max: usize,
    failures: AtomicUsize,
}

impl Proxy {
    /// A connection's calls beyond `calls_max` become refused streams.
    pub fn to(target: u16, calls_max: usize) -> Proxy {
        let runtime = super::grpc::runtime();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let state = Arc::new(State { target, calls_max, failures: AtomicUsize::new(0) });
        let shared = Arc::clone(&state);
        let accept = async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, Arc::clone(&shared)));
            }
        };
        std::thread::spawn(move || runtime.block_on(accept));
        Proxy { port, state }
    }

    /// How often it has responded with 502.
    pub fn failures(&self) -> usize {
        self.state.failures.load(SeqCst)
    }
}

async fn serve(socket: TcpStream, state: Arc<State>) -> Outcome {
    socket.set_nodelay(true)?;
    let mut connection = h2::server::handshake(socket).await?;
    let mut count = 0;
    while let Some(call) = connection.accept().await {
        let (request, mut respond) = call?;
        count += 1;
        if count > state.calls_max {
            respond.send_reset(Reason::REFUSED_STREAM);
        } else {
            tokio::spawn(forward(request, respond, Arc::clone(&state)));
        }
        if count == state.calls_max {
            connection.graceful_shutdown();
        }
    }
    Ok(())
}

async fn forward(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    state: Arc<State>,
) -> Outcome {
    let Ok(socket) = TcpStream::connect(("127.0.0.1", state.target)).await else {
        state.failures.fetch_add(1, SeqCst);
        respond.send_response(Response::builder().status(502).body(())?, true)?;
        return Ok(());
    };
    socket.set_nodelay(true)?;
    let (sender, connection) = h2::client::handshake(socket).await?;
    tokio::spawn(connection);
    let (head, body) = request.into_parts();
    let mut sender = sender.ready().await?;
    let (response, upstream) = sender.send_request(Request::from_parts(head, ()), false)?;
    tokio::spawn(copy(body, upstream));
    let response = response.await.inspect_err(|_| respond.send_reset(Reason::INTERNAL_ERROR))?;
    let (mut head, body) = response.into_parts();
    head.headers.insert("date", HeaderValue::from_static("Thu, 01 Jan 2026 00:00:00 GMT"));
    let is_empty = head.headers.contains_key("grpc-status");
    let downstream = respond.send_response(Response::from_parts(head, ()), is_empty)?;
    if !is_empty {
        copy(body, downstream).await;
    }
    Ok(())
}

/// If one side of a call fails, the other is reset.
async fn copy(from: RecvStream, mut to: SendStream<Bytes>) {
    if try_copy(from, &mut to).await.is_err() {
        to.send_reset(Reason::INTERNAL_ERROR);
    }
}

async fn try_copy(mut from: RecvStream, to: &mut SendStream<Bytes>) -> Outcome {
    while let Some(data) = from.data().await {
        let data = data?;
        from.flow_control().release_capacity(data.len())?;
        to.send_data(data, false)?;
    }
    match from.trailers().await? {
        Some(trailers) => to.send_trailers(trailers)?,
        None => to.send_data(Bytes::new(), true)?,
    }
    Ok(())
}
