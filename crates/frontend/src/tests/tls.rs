//! TLS: client certificates and slow handshakes.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cored_config::tls::{Pair, Tls};
use cored_net::testing::connect_from;
use cored_net::testing::wait::wait_until;
use cored_net::tls::{self, Trust};
use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};
use rustls::{ClientConnection, StreamOwned};

use super::*;

/// A TLS server with the certificate in `pair`. With an `authority`, clients need a certificate
/// issued by it.
fn server(pair: Pair, authority: Option<PathBuf>) -> tls::Server {
    let tls = Tls {
        pair: Some(pair),
        client_cert_auth: authority.is_some(),
        trusted_ca_file: authority,
        ..Tls::default()
    };
    tls::Server::open(tls).expect("a valid configuration")
}

/// A test server with a self-signed certificate, and the directory that holds the certificate.
fn secure_server(limits: FrontLimits) -> (TestServer, tempfile::TempDir) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let hosts = ["localhost".to_owned()];
    let pair = tls::make_self_signed(directory.path(), &hosts, 1).expect("a certificate");
    (TestServer::secure(limits, server(pair, None)), directory)
}

/// Sends `request` (a request line, optionally followed by headers) and returns the response. The
/// client trusts the certificate in the file `trust`, and presents the one in `pair`.
fn request(server: &TestServer, trust: &Path, pair: Option<&Pair>, request: &str) -> String {
    request_on(server.connect(), trust, pair, request)
}

fn request_on(socket: TcpStream, trust: &Path, pair: Option<&Pair>, request: &str) -> String {
    let config = Arc::new(tls::client(Trust::File(trust), pair).expect("a certificate"));
    let name = "localhost".try_into().expect("a name");
    let client = ClientConnection::new(config, name).expect("a client");
    let mut stream = StreamOwned::new(client, socket);
    let rest = "Host: x\r\nConnection: close\r\n\r\n";
    let (line, headers) = request.split_once('\n').unwrap_or((request, ""));
    write!(stream, "{line} HTTP/1.1\r\n{headers}{rest}").expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response and a clean TLS close");
    response
}

fn responds(server: &TestServer, directory: &tempfile::TempDir) -> bool {
    let response = request(server, &directory.path().join("cert.pem"), None, "GET /metrics");
    response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("up 1\n")
}

#[test]
fn a_client_is_identified_by_its_certificates_common_name() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = |name: &str| directory.path().join(name);
    let pair = Pair { cert_file: file("alice.crt"), key_file: file("alice.key") };
    let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "bob");
    let name = "alice".try_into().expect("it can be printed");
    params.distinguished_name.push(DnType::CommonName, DnValue::PrintableString(name));
    let key = KeyPair::generate().expect("a key");
    let certificate = params.self_signed(&key).expect("a certificate");
    std::fs::write(&pair.cert_file, certificate.pem()).expect("written");
    std::fs::write(&pair.key_file, key.serialize_pem()).expect("written");
    let trust = pair.cert_file.clone();
    let server =
        TestServer::secure(FrontLimits::default(), server(pair.clone(), Some(trust.clone())));
    request(&server, &trust, Some(&pair), "POST /v3/kv/put");
    assert_eq!(server.count_events("Put"), 1);
    let heard = server.heard.lock().expect("not poisoned").clone();
    assert!(heard[0].contains("common_name: Some(\"alice\")"), "{heard:?}");
    // A browser presents the certificate even for a cross-site request, which must be rejected.
    let foreign = "POST /v3/kv/put\nOrigin: https://evil\r\n";
    let response = request(&server, &trust, Some(&pair), foreign);
    assert!(response.starts_with("HTTP/1.1 403 "), "{response}");
    assert_eq!(server.count_events("Put"), 1);
}

/// Waits until the server closes the connection.
fn is_closed(mut stream: &TcpStream) -> bool {
    matches!(stream.read(&mut [0; 64]), Ok(0))
}

#[test]
fn a_handshake_has_a_deadline() {
    let handshake_timeout = Duration::from_millis(300);
    let (server, _directory) =
        secure_server(FrontLimits { handshake_timeout, ..FrontLimits::default() });
    let silent = server.connect();
    let mut slow = server.connect();
    // A TLS record header whose content never arrives.
    slow.write_all(&[22, 3, 1, 1, 0, 1]).expect("sent");
    assert!(is_closed(&silent) && is_closed(&slow));
    wait_until("the connections are closed", || server.open_connections() == 0);
}

#[test]
fn a_handshake_flood_does_not_evict_other_addresses() {
    let handshake_timeout = Duration::from_secs(3600);
    let limits = FrontLimits { handshake_timeout, handshakes_max: 10, ..FrontLimits::default() };
    let (server, directory) = secure_server(limits);
    let trust = directory.path().join("cert.pem");
    let config = Arc::new(tls::client(Trust::File(&trust), None).expect("a certificate"));
    let name = "localhost".try_into().expect("a name");
    let mut hello = Vec::new();
    let mut client = ClientConnection::new(config, name).expect("a client");
    client.write_tls(&mut hello).expect("written");

    let early = connect_from("127.0.0.2", server.address);
    let many: Vec<TcpStream> = (0..60).map(|_| server.connect()).collect();
    // Start a handshake on every other connection. Writes may fail, since some are already closed.
    many.iter().step_by(2).for_each(|mut stream| drop(stream.write_all(&hello)));
    wait_until("the connections are closed", || server.open_connections() <= 10);
    let response = request_on(early, &trust, None, "GET /metrics");
    assert!(response.ends_with("up 1\n"), "{response}");
}

#[test]
fn stalled_handshakes_do_not_block_others() {
    let handshake_timeout = Duration::from_secs(3600);
    let limits = FrontLimits { handshake_timeout, handshakes_max: 10, ..FrontLimits::default() };
    let (server, directory) = secure_server(limits);
    let silent: Vec<TcpStream> = (0..30).map(|_| server.connect()).collect();
    assert!(responds(&server, &directory));
    assert!(is_closed(&silent[0]), "the oldest handshake is aborted");
    wait_until("the connections are closed", || server.open_connections() <= 10);
}
