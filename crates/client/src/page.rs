//! Reads the response to an HTTP/1.0 request.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Far above the largest page of a member, which is its metrics.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// Returns the head and the body. Fails if the body is shorter than announced, or endless.
pub(super) async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut page = Vec::new();
    let mut announced = None;
    // In older versions of gVisor, a close that arrives with the last bytes goes unnoticed. So this
    // waits for the close only if the head gives no length.
    while announced.is_none_or(|bytes| page.len() < bytes) && socket.read_buf(&mut page).await? > 0
    {
        if page.len() > PAGE_BYTES_MAX {
            return Err(io::Error::other("the response is too long"));
        }
        announced = announced.or_else(|| announced_bytes(&page));
    }
    if announced.is_some_and(|bytes| page.len() < bytes) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// The length of the whole response, if `start` has its head and that gives the body's length.
fn announced_bytes(start: &[u8]) -> Option<usize> {
    let head_bytes = start.windows(4).position(|it| it == b"\r\n\r\n")? + 4;
    let head = String::from_utf8_lossy(&start[..head_bytes]).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"))?;
    head_bytes.checked_add(length.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nbody";

    fn read_from(mut socket: impl AsyncRead + Unpin) -> io::Result<String> {
        crate::runtime()?.block_on(read(&mut socket))
    }

    #[test]
    fn a_page_ends_at_its_announced_length_or_else_at_the_close() {
        let never_closed = PAGE.as_bytes().chain(tokio::io::repeat(0));
        assert_eq!(read_from(never_closed).expect("complete"), PAGE);
        let without_length = "HTTP/1.0 200 OK\r\n\r\nbody";
        assert_eq!(read_from(without_length.as_bytes()).expect("complete"), without_length);
    }

    #[test]
    fn a_truncated_or_endless_page_is_an_error() {
        read_from(&PAGE.as_bytes()[..PAGE.len() - 1]).expect_err("truncated");
        read_from(b"HTTP/1.0 200 OK\r\n\r\n".chain(tokio::io::repeat(0))).expect_err("endless");
    }
}
