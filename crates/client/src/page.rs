//! Reads HTTP/1 responses.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Far above the largest page of a member, which is its metrics.
const PAGE_BYTES_MAX: usize = 64 << 20;

const HEADERS_MAX: usize = 100;

/// A complete response.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub status: u16,
    pub body: String,
}

/// The status line and the headers of a response.
pub(super) struct Head {
    pub(super) status: u16,
    pub(super) reason: String,
    len_bytes: usize,
    /// The announced length of the body.
    body_bytes: Option<usize>,
}

impl Head {
    /// Returns `None` unless `start` has the whole head.
    pub(super) fn parse(start: &[u8]) -> io::Result<Option<Head>> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let invalid = |error| io::Error::other(format!("not an HTTP response: {error}"));
        let httparse::Status::Complete(len_bytes) = response.parse(start).map_err(invalid)? else {
            return Ok(None);
        };
        let length =
            response.headers.iter().find(|it| it.name.eq_ignore_ascii_case("content-length"));
        Ok(Some(Head {
            status: response.code.unwrap_or_default(),
            reason: response.reason.unwrap_or_default().to_owned(),
            len_bytes,
            body_bytes: length.and_then(|it| str::from_utf8(it.value).ok()?.parse().ok()),
        }))
    }
}

/// Reads the response to an HTTP/1.0 request. Fails if the body is shorter than announced, or endless.
pub(super) async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Page> {
    let mut bytes = Vec::new();
    let head = loop {
        if !read_more(socket, &mut bytes).await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Some(head) = Head::parse(&bytes)? {
            break head;
        }
    };
    let mut body = bytes.split_off(head.len_bytes);
    // In older versions of gVisor, a close that arrives with the last bytes goes unnoticed. So this
    // waits for the close only if the head gives no length.
    let is_short = |body: &[u8]| head.body_bytes.map(|len| body.len() < len);
    while is_short(&body) != Some(false) && read_more(socket, &mut body).await? {}
    if is_short(&body) == Some(true) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Page { status: head.status, body: String::from_utf8_lossy(&body).into_owned() })
}

/// Returns false if the connection is closed.
async fn read_more(socket: &mut (impl AsyncRead + Unpin), bytes: &mut Vec<u8>) -> io::Result<bool> {
    if bytes.len() > PAGE_BYTES_MAX {
        return Err(io::Error::other("the response is too long"));
    }
    Ok(socket.read_buf(bytes).await? > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nbody";

    fn read_from(mut socket: impl AsyncRead + Unpin) -> io::Result<Page> {
        crate::runtime()?.block_on(read(&mut socket))
    }

    #[test]
    fn a_page_ends_at_its_announced_length_or_else_at_the_close() {
        let never_closed = PAGE.as_bytes().chain(tokio::io::repeat(0));
        let page = Page { status: 200, body: "body".to_owned() };
        assert_eq!(read_from(never_closed).expect("complete"), page);
        let without_length = "HTTP/1.0 200 OK\r\n\r\nbody";
        assert_eq!(read_from(without_length.as_bytes()).expect("complete"), page);
    }

    #[test]
    fn a_truncated_or_endless_page_is_an_error() {
        read_from(&PAGE.as_bytes()[..PAGE.len() - 1]).expect_err("truncated");
        read_from(b"HTTP/1.0 200 OK\r\n\r\n".chain(tokio::io::repeat(0))).expect_err("endless");
    }
}
