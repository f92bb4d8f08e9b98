//! A connection's TLS session after the handshake. It decrypts received bytes and encrypts outgoing
//! ones, and does no I/O except in [`Session::read`].

use std::io::{self, BufRead as _, ErrorKind, Read, Write};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use cored_config::tls::Tls;
use rustls::Connection;

use super::certificate::Certificate;
use super::revocation::RevocationWatch;
use super::{CertificateFault, source_address};

#[derive(Debug)]
pub struct Session {
    connection: Connection,
    common_name: Option<Arc<str>>,
    revocations: Option<RevocationWatch>,
    has_peer_closed: bool,
    /// What `open` has received since it last returned data.
    incomplete_bytes: usize,
}

impl Session {
    pub(super) fn new(mut connection: Connection, common_name: Option<Arc<str>>) -> Session {
        // No limit is needed: the caller bounds its writes, and `seal` drains the buffer
        // immediately.
        connection.set_buffer_limit(None);
        Session {
            connection,
            common_name,
            revocations: None,
            has_peer_closed: false,
            incomplete_bytes: 0,
        }
    }

    /// Makes all reads and writes fail once the list of `tls` revokes the other side's certificate.
    pub fn watch_revocations(&mut self, tls: &Tls) {
        self.revocations = RevocationWatch::of(tls);
    }

    fn check_revocation(&mut self) -> io::Result<()> {
        let Some(revocations) = &mut self.revocations else { return Ok(()) };
        let presented = self.connection.peer_certificates().unwrap_or_default();
        revocations.check(presented).map_err(|_| {
            let text = "the other side's certificate has been revoked";
            io::Error::new(ErrorKind::PermissionDenied, text)
        })
    }

    /// The client certificate's common name, or `None` without `--client-cert-auth`.
    pub fn common_name(&self) -> Option<&Arc<str>> {
        self.common_name.as_ref()
    }

    pub fn has_peer_certificate(&self) -> bool {
        self.connection.peer_certificates().is_some()
    }

    /// Checks that the client's certificate is for `address`, if the server has required a certificate.
    /// This blocks on DNS for up to `wait`, so it is not part of the handshake, whose threads all
    /// clients share. If DNS takes longer, the check fails, and a later one can use the lookups.
    pub fn check_source_address(
        &self,
        address: IpAddr,
        wait: Duration,
    ) -> Result<(), CertificateFault> {
        let Some([leaf, ..]) = self.connection.peer_certificates() else { return Ok(()) };
        let leaf = Certificate::parse(leaf).expect("the verifier has parsed it");
        source_address::check(&leaf, address, wait)
    }

    /// Whether the peer has sent `close_notify`.
    pub fn has_peer_closed(&self) -> bool {
        self.has_peer_closed
    }

    /// An upper bound on the memory for an incomplete record or handshake message. rustls accepts
    /// 64 KiB of the latter at any time, in a buffer that grows by doubling.
    pub fn buffer_bytes(&self) -> usize {
        2 * self.incomplete_bytes
    }

    /// Decrypts `sealed` and appends the result to `plain`. With an empty `sealed`, appends any
    /// data that arrived with the end of the handshake. Fails on a protocol violation or a revocation.
    pub fn open(&mut self, mut sealed: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        self.check_revocation()?;
        loop {
            let mut reader = self.connection.reader();
            // An error means that there are no more decrypted bytes for now.
            while let Ok(chunk) = reader.fill_buf() {
                if chunk.is_empty() {
                    self.has_peer_closed = true;
                    return Ok(());
                }
                plain.extend_from_slice(chunk);
                self.incomplete_bytes = 0;
                let len = chunk.len();
                reader.consume(len);
            }
            if sealed.is_empty() {
                return Ok(());
            }
            self.incomplete_bytes += self.connection.read_tls(&mut sealed)?;
            self.connection.process_new_packets().map_err(io::Error::other)?;
        }
    }

    /// Reads decrypted bytes from a blocking `socket`. 0 means that the connection has closed.
    /// Fails on an I/O error or protocol violation, or if the peer rejects our certificate.
    pub fn read(
        &mut self,
        socket: &mut (impl Read + Write),
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        loop {
            self.check_revocation()?;
            match self.connection.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The socket closed without `close_notify`, for example because the process was
                // killed.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                read => return read,
            }
            self.connection.complete_io(socket)?;
        }
    }

    /// Encrypts `plain` and appends the result to `sealed`, along with any pending TLS control
    /// records.
    ///
    /// # Errors
    /// The connection must be closed: the peer violated the protocol or was revoked, or a TLS 1.2 key
    /// has reached its safe record limit. TLS 1.3 rekeys automatically.
    pub fn seal(&mut self, plain: &[u8], sealed: &mut Vec<u8>) -> io::Result<()> {
        self.check_revocation()?;
        self.connection.writer().write_all(plain)?;
        self.write(sealed);
        Ok(())
    }

    /// Appends a `close_notify` alert.
    pub fn close(&mut self, sealed: &mut Vec<u8>) {
        self.connection.send_close_notify();
        self.write(sealed);
    }

    fn write(&mut self, sealed: &mut Vec<u8>) {
        while self.connection.wants_write() {
            self.connection.write_tls(sealed).expect("a vector grows as needed");
        }
    }
}
