//! Reports the state of the service to systemd (`Type=notify`).

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends a state, such as `READY=1`, if systemd has set `NOTIFY_SOCKET`. An error is only logged.
pub(crate) fn notify(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(path.as_encoded_bytes(), state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

fn send(path: &[u8], state: &str) -> std::io::Result<()> {
    // A name that begins with @ is an abstract socket address.
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(String::from_utf8_lossy(path).as_ref())?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_receives_the_state() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("notify");
        let listener = UnixDatagram::bind(&path).expect("free");
        send(path.as_os_str().as_encoded_bytes(), "READY=1").expect("sent");
        let mut state = [0; 32];
        let len = listener.recv(&mut state).expect("received");
        assert_eq!(&state[..len], b"READY=1");
    }
}
