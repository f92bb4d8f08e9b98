//! `--cheap`: a closed loop that leaves nearly all CPU time to a server on the same machine.
//!
//! One task makes all calls of a connection, and writes their HTTP/2 frames (RFC 9113) itself. It
//! decodes neither headers nor messages: a call has succeeded if it has returned a message. It
//! relies on the server to accept all its streams, and does not reconnect.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use cored_client::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::client::{CallError, PATHS, Target};
use crate::headers::HeaderEncoder;
use crate::invocation::Invocation;
use crate::pace::Pace;
use crate::record::ThreadStats;
use crate::workload::{ResponseSummary, Workload};

/// Limit on a key and its value together. A request then fits in one frame and in a stream's window.
pub const REQUEST_BYTES_MAX: usize = 8 << 10;

const READ_BYTES: usize = 256 << 10;
const FRAME_HEADER_BYTES: usize = 9;
const INITIAL_WINDOW_BYTES: usize = 65_535;
/// The server's windows, for the connection and for each stream.
const WINDOW_BYTES: u32 = 1 << 30;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

// Flags.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

struct Call {
    /// The index of its kind in the mix.
    kind: usize,
    sent: Instant,
    has_message: bool,
}

/// A connection that keeps a number of calls in flight.
pub struct CheapConnection {
    socket: Box<dyn Socket>,
    headers: HeaderEncoder,
    workload: Workload,
    stats: Arc<ThreadStats>,
    invocation: Arc<Invocation>,
    /// The calls in flight, by stream.
    calls: HashMap<u32, Call>,
    next_stream: u32,
    output: Vec<u8>,
    /// How many bytes of messages the server allows this connection to send.
    window_bytes: usize,
    /// The bytes of messages that have arrived since the last `WINDOW_UPDATE` to the server.
    received_bytes: u32,
}

impl CheapConnection {
    /// Opens the connection with this index; see [`Target::route`].
    pub async fn open(
        target: &Target,
        index: u32,
        workload: Workload,
        stats: Arc<ThreadStats>,
    ) -> Result<CheapConnection, CallError> {
        let mut output = cored_http2::PREFACE.to_vec();
        let window = WINDOW_BYTES.to_be_bytes();
        let settings = [&SETTINGS_INITIAL_WINDOW_SIZE[..], &window].concat();
        put_frame(&mut output, SETTINGS, 0, 0, &settings);
        put_frame(&mut output, WINDOW_UPDATE, 0, 0, &window);
        Ok(CheapConnection {
            socket: target.dial(index).await?,
            headers: HeaderEncoder::new(&target.route(index).0.address, &PATHS, None),
            workload,
            stats,
            invocation: Arc::clone(&target.invocation),
            calls: HashMap::new(),
            next_stream: 1,
            output,
            window_bytes: INITIAL_WINDOW_BYTES,
            received_bytes: 0,
        })
    }

    /// Runs `clients` clients until `pace` stops them, the connection fails, or `deadline` passes.
    /// Calls that are sent from `window_start` on are measured. Returns the number of calls that
    /// are left without a response.
    pub async fn run(
        mut self,
        clients: usize,
        pace: Pace,
        window_start: Instant,
        deadline: Instant,
    ) -> u64 {
        let exchange = self.exchange(clients, pace, window_start);
        if let Ok(Err(error)) = tokio::time::timeout_at(deadline.into(), exchange).await {
            self.stats.record().failed(0, &format!("the connection broke: {error}"));
        }
        self.calls.len() as u64
    }

    async fn exchange(
        &mut self,
        clients: usize,
        pace: Pace,
        window_start: Instant,
    ) -> io::Result<()> {
        let mut input = Vec::with_capacity(READ_BYTES);
        let mut is_over = false;
        loop {
            while !is_over
                && self.calls.len() < clients
                && self.window_bytes >= 2 * REQUEST_BYTES_MAX
            {
                match pace.next().await {
                    Some(now) => self.start_call(now),
                    None => is_over = true,
                }
            }
            if is_over && self.calls.is_empty() {
                return Ok(());
            }
            self.socket.write_all(&self.output).await?;
            self.socket.flush().await?;
            self.output.clear();
            if self.socket.read_buf(&mut input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let taken_bytes = self.receive(&input, window_start);
            input.drain(..taken_bytes);
        }
    }

    fn start_call(&mut self, now: Instant) {
        let operation = self.workload.next(0).expect("only a fill runs out of requests");
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut block = Vec::with_capacity(16);
        self.headers.encode(operation.rpc as usize, false, &mut block);
        put_frame(&mut self.output, HEADERS, END_HEADERS, stream, &block);
        put_frame(&mut self.output, DATA, END_STREAM, stream, &operation.framed);
        self.window_bytes -= operation.framed.len();
        self.invocation.pending_calls.fetch_add(1, Ordering::Relaxed);
        self.calls.insert(stream, Call { kind: operation.kind, sent: now, has_message: false });
    }

    /// Handles the complete frames at the start of `input`, and returns their size in bytes.
    fn receive(&mut self, input: &[u8], window_start: Instant) -> usize {
        let now = Instant::now();
        let mut rest = input;
        while let Some((header, after)) = rest.split_first_chunk::<FRAME_HEADER_BYTES>()
            && let Some((payload, after)) = after.split_at_checked(number(&header[..3]) as usize)
        {
            rest = after;
            let kind = header[3];
            let flags = header[4];
            let stream = number(&header[5..]);
            match kind {
                DATA if !payload.is_empty() => {
                    self.received_bytes += payload.len() as u32;
                    self.calls.entry(stream).and_modify(|call| call.has_message = true);
                }
                SETTINGS if flags & ACK == 0 => put_frame(&mut self.output, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => put_frame(&mut self.output, PING, ACK, 0, payload),
                WINDOW_UPDATE if stream == 0 => self.window_bytes += number(payload) as usize,
                _ => {}
            }
            let has_trailers = kind == HEADERS && flags & END_STREAM != 0;
            if (has_trailers || kind == RST_STREAM)
                && let Some(call) = self.calls.remove(&stream)
            {
                self.invocation.pending_calls.fetch_sub(1, Ordering::Relaxed);
                let reply = if has_trailers && call.has_message {
                    Ok(ResponseSummary::default())
                } else {
                    Err(CallError::NoMessage)
                };
                let took = now - call.sent;
                let is_measured = call.sent >= window_start;
                self.stats.add(call.kind, reply, is_measured.then_some((took, took)));
            }
        }
        if self.received_bytes >= WINDOW_BYTES / 2 {
            let increment = std::mem::take(&mut self.received_bytes);
            put_frame(&mut self.output, WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
        }
        input.len() - rest.len()
    }
}

fn put_frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    output.extend_from_slice(&[kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    output.extend_from_slice(payload);
}

/// A big-endian number of up to four bytes.
fn number(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |number, byte| number << 8 | u32::from(*byte))
}
