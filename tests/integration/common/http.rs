//! A minimal HTTP/1.1 client for the JSON gateway: one connection, one request at a time. Supports
//! bodies with a length or in chunks, and streams that are read line by line.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::TIMEOUT;

/// A connected socket with timeouts.
pub fn socket(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts");
    prepare(&socket).expect("a socket has options");
    socket
}

fn prepare(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))
}

/// Base64, which the JSON gateway uses for bytes.
pub fn b64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Decodes bytes from the JSON gateway to text.
pub fn text(value: &Value) -> String {
    let bytes = STANDARD.decode(value.as_str().unwrap_or_default()).expect("base64");
    String::from_utf8(bytes).expect("tests write text")
}

/// Decodes a number from the JSON gateway: a string, which is absent if the number is 0.
pub fn number(value: &Value) -> i64 {
    value.as_str().unwrap_or("0").parse().expect("a number")
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Response {
    /// The value of a header, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e} in {:?}", self.text()))
    }
}

pub struct Http {
    pub stream: BufReader<TcpStream>,
}

impl Http {
    pub fn connect(port: u16) -> Http {
        Http { stream: BufReader::new(socket(port)) }
    }

    pub fn try_connect(port: u16) -> io::Result<Http> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        prepare(&socket)?;
        Ok(Http { stream: BufReader::new(socket) })
    }

    /// Sends a request and reads the complete response.
    pub fn request(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<Response> {
        self.send(method, path, body)?;
        self.response()
    }

    /// Sends a request without waiting for the response.
    pub fn send(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<()> {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        self.stream.get_mut().write_all(&[head.as_bytes(), body].concat())
    }

    pub fn response(&mut self) -> io::Result<Response> {
        let (status, headers) = self.head()?;
        let mut response = Response { status, headers, body: Vec::new() };
        if response.header("transfer-encoding") == "chunked" {
            while let Some(chunk) = self.chunk()? {
                response.body.extend(chunk);
            }
        } else if let Ok(length) = response.header("content-length").parse() {
            response.body = vec![0; length];
            self.stream.read_exact(&mut response.body)?;
        }
        Ok(response)
    }

    /// Reads the status and the headers.
    pub fn head(&mut self) -> io::Result<(u16, Vec<(String, String)>)> {
        let first = self.line()?;
        let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status =
            status.ok_or_else(|| io::Error::other(format!("no HTTP response: {first:?}")))?;
        let mut headers = Vec::new();
        loop {
            let line = self.line()?;
            let Some((name, value)) = line.split_once(':') else {
                return Ok((status, headers));
            };
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
    }

    /// Reads one chunk of a chunked body; `None` at its end.
    pub fn chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let line = self.line()?;
        let length = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
        let mut chunk = vec![0; length + 2];
        self.stream.read_exact(&mut chunk)?;
        chunk.truncate(length);
        Ok((length > 0).then_some(chunk))
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }

    /// Calls a method of the gateway. Returns status and body.
    pub fn call(&mut self, path: &str, body: &Value) -> io::Result<(u16, Value)> {
        let response = self.request("POST", path, body.to_string().as_bytes())?;
        Ok((response.status, response.json()))
    }

    /// Writes a key. Returns the revision, or the body of the error.
    pub fn put(&mut self, key: &str, value: &str) -> io::Result<Result<i64, Value>> {
        let (status, response) =
            self.call("/v3/kv/put", &json!({"key": b64(key), "value": b64(value)}))?;
        Ok(if status == 200 { Ok(number(&response["header"]["revision"])) } else { Err(response) })
    }

    pub fn get(&mut self, key: &str) -> io::Result<Option<String>> {
        let (status, response) = self.call("/v3/kv/range", &json!({"key": b64(key)}))?;
        assert_eq!(status, 200, "{response}");
        Ok(response["kvs"].get(0).map(|kv| text(&kv["value"])))
    }

    /// Opens a stream. [`Lines::next`] returns its messages.
    pub fn stream(mut self, path: &str, body: &Value) -> io::Result<Lines> {
        self.send("POST", path, body.to_string().as_bytes())?;
        let (status, _) = self.head()?;
        assert_eq!(status, 200, "{path} was rejected");
        Ok(Lines { http: self })
    }
}

/// A stream of the gateway: one JSON object per HTTP chunk, as etcd3gw requires.
pub struct Lines {
    http: Http,
}

impl Lines {
    /// The next message, or `None` if the stream closed cleanly.
    #[allow(clippy::should_implement_trait)] // It can fail.
    pub fn next(&mut self) -> io::Result<Option<Value>> {
        while let Some(chunk) = self.http.chunk()? {
            // After a large message, etcd sends the newline in a chunk of its own.
            if chunk != b"\n" {
                return Ok(Some(serde_json::from_slice(&chunk).expect("one message in a chunk")));
            }
        }
        Ok(None)
    }

    /// The next message, which is too large for the server to send in one chunk.
    pub fn next_large(&mut self) -> Value {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            line.extend(self.http.chunk().expect("connected").expect("a chunk"));
        }
        serde_json::from_slice(&line).expect("one message in a line")
    }
}
