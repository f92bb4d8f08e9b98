//! JSON and WebSocket watchers whose lines do not all fit in the memory.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use cored_api::shares::Pools;

use super::test_server::{LARGE, LARGE_BYTES, LARGE_EVENTS, TestServer};
use super::websocket;
use crate::FrontLimits;

const WATCHERS: usize = 16;

/// Three lines fit in what is spare of this.
const CONNECTIONS_BYTES: usize = 8 << 20;

const FINAL_FRAME: u8 = 0x80;

enum Watcher {
    Http(BufReader<TcpStream>),
    WebSocket(TcpStream),
}

impl Watcher {
    /// Every other watcher uses WebSocket.
    fn open(server: &TestServer, number: usize) -> Watcher {
        if number % 2 == 1 {
            return Watcher::WebSocket(websocket::open(server, "/v3/watch", "").0);
        }
        let mut stream = BufReader::new(server.connect());
        let request = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}";
        stream.get_mut().write_all(request).expect("sent");
        while !read_line(&mut stream).is_empty() {}
        Watcher::Http(stream)
    }

    /// The next HTTP chunk or frame, and whether it completes its line.
    fn next_chunk(&mut self) -> (Vec<u8>, bool) {
        match self {
            Watcher::Http(stream) => {
                let len = usize::from_str_radix(&read_line(stream), 16).expect("a length");
                let mut chunk = vec![0; len];
                stream.read_exact(&mut chunk).expect("a chunk");
                read_line(stream);
                let is_last = chunk.pop_if(|byte| *byte == b'\n').is_some();
                (chunk, is_last)
            }
            Watcher::WebSocket(stream) => {
                let (kind, payload) = websocket::receive(stream);
                (payload, kind & FINAL_FRAME != 0)
            }
        }
    }

    /// Checks all events, and returns how many chunks they took.
    fn receive_all(&mut self) -> usize {
        let value = "A".repeat(LARGE_BYTES / 3 * 4);
        let expected = format!(r#"{{"result":{{"events":[{{"kv":{{"value":"{value}"}}}}]}}}}"#);
        let mut chunks = 0;
        for _ in 0..LARGE_EVENTS {
            let mut line = Vec::new();
            loop {
                let (chunk, is_last) = self.next_chunk();
                line.extend(chunk);
                chunks += 1;
                if is_last {
                    break;
                }
            }
            assert!(line == expected.as_bytes());
        }
        chunks
    }

    fn wait_for_output(&mut self) {
        match self {
            Watcher::Http(stream) => _ = stream.fill_buf().expect("output"),
            Watcher::WebSocket(stream) => _ = stream.peek(&mut [0]).expect("output"),
        }
    }
}

fn read_line(stream: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    stream.read_line(&mut line).expect("a line");
    line.trim_end().to_owned()
}

fn server(stall_timeout: Duration) -> TestServer {
    let pools = Pools { connections: CONNECTIONS_BYTES, ..FrontLimits::default().pools };
    let server = TestServer::with(FrontLimits { pools, stall_timeout, ..FrontLimits::default() });
    server.heard.lock().expect("not poisoned").push(LARGE.into());
    server
}

#[test]
fn lines_wait_for_memory_and_are_then_one_chunk_or_frame_each() {
    let server = server(Duration::from_secs(3600));
    let mut first = Vec::from_iter((0..3).map(|number| Watcher::open(&server, number)));
    first.iter_mut().for_each(Watcher::wait_for_output);
    // These have all arrived before the first ones release their memory.
    let later = Vec::from_iter((0..WATCHERS).map(|_| Watcher::open(&server, 1)));
    thread::scope(|scope| {
        for mut watcher in first.into_iter().chain(later) {
            scope.spawn(move || assert_eq!(watcher.receive_all(), LARGE_EVENTS));
        }
    });
}

#[test]
fn watchers_that_do_not_receive_stay_within_the_budget_and_block_no_other() {
    let server = server(Duration::from_millis(10));
    let mut paused = Vec::from_iter((0..WATCHERS).map(|number| Watcher::open(&server, number)));
    paused.iter_mut().for_each(Watcher::wait_for_output);
    assert!(server.connections.held() < CONNECTIONS_BYTES, "{}", server.connections.held());
    for number in 0..2 {
        Watcher::open(&server, number).receive_all();
    }
    for watcher in &mut paused {
        watcher.receive_all();
    }
}
