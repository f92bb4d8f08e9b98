//! Tests of peer connections, and of certificates that webpki alone would reject. Client
//! connections are tested in `crates/frontend/src` and, through the flags, in
//! `tests/integration/tls.rs`.

use std::fs;
use std::io::{self, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use cored_config::tls::{CertificateFilter, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use rustls::crypto::aws_lc_rs;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use rustls::{
    CipherSuiteCommon, ClientConfig, ClientConnection, ConnectionCommon, SupportedCipherSuite,
    Tls12CipherSuite,
};

use super::*;
use crate::testing::{authority, issue, rules, wait::TIMEOUT};

/// Connects two members and exchanges data both ways. Returns the server side's result.
fn meet(listening: &Tls, connecting: &Tls, host: &'static str) -> io::Result<()> {
    let server = Server::open(listening.clone()).expect("certificates that can be read");
    let handshakes = Handshakes::start(server, TIMEOUT, 8).expect("threads");
    let config = member(connecting).expect("certificates that can be read");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut connected =
        TcpStream::connect(listener.local_addr().expect("bound")).expect("it listens");
    let (accepted, _) = listener.accept().expect("a connection");
    fn talk(socket: &mut TcpStream, session: &mut Session) -> io::Result<()> {
        let mut sealed = Vec::new();
        session.seal(&[7; 40_000], &mut sealed)?;
        socket.write_all(&sealed)?;
        let (mut buffer, mut heard) = ([0; 40_000], 0);
        while heard < buffer.len() {
            match session.read(socket, &mut buffer[heard..])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => heard += count,
            }
        }
        assert_eq!(buffer, [7; 40_000]);
        Ok(())
    }
    let (done, outcome) = mpsc::channel();
    let done = move |socket, session| drop(done.send((socket, session)));
    handshakes.accept(accepted, Priority::Normal, false, Box::new(done));
    let other = std::thread::spawn(move || {
        let mut session = connect(config, host, &mut connected)?;
        talk(&mut connected, &mut session)
    });
    let (mut socket, session) = outcome.recv().expect("an outcome");
    let outcome = session.and_then(|session| {
        let mut session = session.expect("a TLS connection");
        if listening.check_address {
            session
                .check_source_address(socket.peer_addr()?.ip(), std::time::Duration::from_secs(600))
                .map_err(io::Error::other)?;
        }
        talk(&mut socket, &mut session)
    });
    drop(socket);
    // With TLS 1.3, the client's handshake finishes before the server has checked its certificate.
    let other = other.join().expect("no panic");
    assert_eq!(other.is_ok(), outcome.is_ok(), "{other:?}, {outcome:?}");
    outcome
}

#[test]
fn members_authenticate_each_other() {
    let [directory, elsewhere] = [0, 1].map(|_| tempfile::tempdir().expect("a directory"));
    let (directory, elsewhere) = (directory.path(), elsewhere.path());
    let own = authority(directory);
    let stranger = authority(elsewhere);
    let first = rules(directory, issue(&own, directory, "first", |_| ()));
    let second = rules(directory, issue(&own, directory, "second", |_| ()));
    meet(&first, &second, "127.0.0.1").expect("both are members");

    let only = |name: &str| CertificateFilter::CommonNames(vec![name.to_owned()]);
    let demanding = |allowed| Tls { allowed, ..first.clone() };
    meet(&demanding(only("second")), &second, "127.0.0.1").expect("its name is allowed");
    let moved = issue(&own, directory, "moved", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 1, 2, 3].into())];
    });
    let moved = rules(directory, moved);
    let unchecked = Tls { check_address: false, ..first.clone() };
    meet(&unchecked, &moved, "127.0.0.1").expect("its address does not matter");
    let unknown = Tls {
        trusted_ca_file: Some(directory.join("ca.crt")),
        ..rules(elsewhere, issue(&stranger, elsewhere, "second", |_| ()))
    };
    for (why, listening, connecting, host) in [
        ("a name that is not allowed", &demanding(only("third")), &second, "127.0.0.1"),
        ("an address that the certificate does not name", &first, &moved, "127.0.0.1"),
        ("a certificate of another authority", &first, &unknown, "127.0.0.1"),
        ("a server with another address", &first, &second, "127.0.0.2"),
    ] {
        assert!(meet(listening, connecting, host).is_err(), "{why}");
    }
}

#[test]
fn members_without_a_ca_use_self_signed_certificates() {
    let directory = tempfile::tempdir().expect("a directory");
    let made = |name: &str| {
        let pair = make_self_signed(&directory.path().join(name), &["127.0.0.1".to_owned()], 1);
        Tls { auto: true, pair: Some(pair.expect("a certificate")), ..Tls::default() }
    };
    meet(&made("first"), &made("second"), "127.0.0.1").expect("all certificates are accepted");
}

#[test]
fn leaf_certificates_marked_as_ca_are_checked_too() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let own = authority(directory);
    let can_sign = |params: &mut CertificateParams| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    };
    let first = rules(directory, issue(&own, directory, "first", can_sign));
    let second = rules(directory, issue(&own, directory, "second", can_sign));
    meet(&first, &second, "127.0.0.1").expect("both are good");
    let late = issue(&own, directory, "late", |params| {
        can_sign(params);
        params.not_after = date_time_ymd(2020, 1, 1);
    });
    let for_servers = issue(&own, directory, "server", |params| {
        can_sign(params);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let elsewhere = tempfile::tempdir().expect("a directory");
    let stranger = issue(&authority(elsewhere.path()), directory, "stranger", can_sign);
    for pair in [late, for_servers, stranger] {
        let name = pair.cert_file.clone();
        assert!(meet(&first, &rules(directory, pair), "127.0.0.1").is_err(), "{name:?}");
    }
}

#[test]
fn members_accept_chains_and_pinned_certificates_in_both_directions() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let key = KeyPair::generate().expect("a key");
    let intermediate = CertifiedIssuer::signed_by(params, key, &authority(directory));
    let intermediate = intermediate.expect("a certificate");
    let pair = issue(&intermediate, directory, "member", |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
    });
    let chained = rules(directory, pair.clone());
    assert!(meet(&chained, &chained, "127.0.0.1").is_err(), "the intermediate is missing");
    let pinned = Tls { trusted_ca_file: Some(pair.cert_file.clone()), ..chained.clone() };
    meet(&pinned, &pinned, "127.0.0.1").expect("the certificate itself is trusted");
    let leaf = fs::read_to_string(&pair.cert_file).expect("written");
    fs::write(&pair.cert_file, leaf + &intermediate.pem()).expect("written");
    meet(&chained, &chained, "127.0.0.1").expect("the chain is complete");
}

fn pass<A, B>(from: &mut ConnectionCommon<A>, to: &mut ConnectionCommon<B>) {
    let mut sent = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut sent).expect("a vector grows as needed");
    }
    let mut rest = &sent[..];
    while !rest.is_empty() {
        to.read_tls(&mut rest).expect("enough space");
        to.process_new_packets().expect("a good connection");
    }
}

/// An AES-GCM key is safe for only 2²⁴ records. This test lowers the limit to ten.
#[test]
fn a_session_fails_at_its_keys_record_limit() {
    let directory = tempfile::tempdir().expect("a directory");
    let pair =
        make_self_signed(directory.path(), &["localhost".to_owned()], 1).expect("a certificate");
    let server = Server::open(Tls { pair: Some(pair.clone()), ..Tls::default() });
    let mut server = server.expect("a certificate").accept().expect("a connection");

    let SupportedCipherSuite::Tls12(usual) = TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 else {
        panic!("a suite of TLS 1.2");
    };
    let common = CipherSuiteCommon { confidentiality_limit: 10, ..usual.common };
    let suite = Box::leak(Box::new(Tls12CipherSuite { common, ..*usual }));
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites = vec![SupportedCipherSuite::Tls12(suite)];
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_safe_default_protocol_versions().expect("TLS 1.2");
    let mut authorities = rustls::RootCertStore::empty();
    let own = CertificateDer::from_pem_file(&pair.cert_file).expect("a certificate");
    authorities.add(own).expect("a certificate");
    let config = builder.with_root_certificates(authorities).with_no_client_auth();
    let host = "localhost".try_into().expect("a name");
    let mut client = ClientConnection::new(Arc::new(config), host).expect("a client");
    while client.is_handshaking() {
        pass(&mut client, &mut server);
        pass(&mut server, &mut client);
    }
    let mut session = Session::new(client.into(), None);
    let sealed = |session: &mut Session| session.seal(b"x", &mut Vec::new()).is_ok();
    let count = (0..100).take_while(|_| sealed(&mut session)).count();
    assert!((1..=10).contains(&count), "{count} records");
}
