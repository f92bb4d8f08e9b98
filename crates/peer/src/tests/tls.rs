//! Tests of peer connections over TLS: who is accepted and who is rejected.

use std::io::{self, Read as _, Write as _};

use cored_config::tls::{CertificateFilter, Pair};
use cored_net::testing::{Authority, authority, connect_from, issue, rules};
use cored_net::tls::Server;

use super::*;
use crate::socket::Connection;

/// A certificate authority, and the directory with its certificates.
struct Signer {
    directory: tempfile::TempDir,
    authority: Authority,
}

impl Signer {
    fn new() -> Signer {
        let directory = tempfile::tempdir().expect("a directory");
        let authority = authority(directory.path());
        Signer { directory, authority }
    }

    /// TLS settings for a member with common name `name` and a certificate for 127.0.0.1.
    fn member(&self, name: &str) -> Tls {
        rules(self.directory.path(), self.pair(name, "127.0.0.1"))
    }

    fn pair(&self, name: &str, address: &str) -> Pair {
        issue(&self.authority, self.directory.path(), name, |params| {
            let address = address.parse().expect("an address");
            params.subject_alt_names = vec![rcgen::SanType::IpAddress(address)];
        })
    }
}

/// A listening socket with TLS.
fn secure_listener(tls: &Tls) -> (Listener, String) {
    let (socket, url) = listener();
    let tls = Some(Server::open(tls.clone()).expect("certificates that can be read"));
    (Listener { socket, tls }, url.replace("http://", "https://"))
}

#[test]
fn members_exchange_messages_over_tls() {
    run(async {
        let signer = Signer::new();
        let [first, second] = ["first", "second"].map(|name| signer.member(name));
        let ((listener_1, url_1), (listener_2, url_2)) =
            (secure_listener(&first), secure_listener(&second));
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start_with(&members(1, &urls), 2, 11, listener_1, first);
        let mut two = TestMember::start_with(&members(2, &urls), 1, 12, listener_2, second);
        connected(&mut one, &mut two).await;
        talk(&mut one, &mut two).await;

        // More than the socket buffer holds, so the rest is sent once it becomes writable.
        let has = |index| PeerMessage::SendEntries {
            lane: LaneId(0),
            term: 1,
            previous: Cut::default(),
            entries: vec![CommittedEntry { index, term: 1, data: vec![7; 500_000].into() }],
            last: Cut::default(),
        };
        one.send(1, 2, (1..13).map(has));
        until([&mut one, &mut two], |[_, two]| two.messages(0).len() == 612).await;
        assert_eq!(two.messages(0)[600..], formatted(1, (1..13).map(has)));
        assert!(!one.has_lost(2) && !two.has_lost(1));
        drop(two);
        until([&mut one], |[one]| one.has_lost(2) && !one.is_connected()).await;
    });
}

#[test]
fn an_unauthenticated_member_is_rejected() {
    run(async {
        let (signer, stranger) = (Signer::new(), Signer::new());
        let first = signer.member("first");
        let only = |name: &str| Tls {
            allowed: CertificateFilter::CommonNames(vec![name.to_owned()]),
            ..first.clone()
        };
        let second = signer.member("second");
        let with = |pair| Tls { pair: Some(pair), ..second.clone() };
        let trusted_ca_file = stranger.member("second").trusted_ca_file;
        let trusting_others = Tls { trusted_ca_file, ..second.clone() };
        for (why, listening, connecting, is_member) in [
            ("valid", &first, &second, true),
            ("its name is allowed", &only("second"), &second, true),
            ("another name is allowed", &only("third"), &second, false),
            ("another authority", &first, &with(stranger.pair("second", "127.0.0.1")), false),
            ("another address", &first, &with(signer.pair("moved", "10.1.2.3")), false),
            ("no certificate", &first, &Tls { pair: None, ..second.clone() }, false),
            ("it trusts another one", &first, &trusting_others, false),
        ] {
            println!("{why}");
            // The second member cannot be dialed, so only connections to the first one are tested.
            let ((listener_1, url_1), (listener_2, _)) = (secure_listener(listening), listener());
            let urls = [&url_1, &"https://127.0.0.1:1".to_owned()];
            let mut one =
                TestMember::start_with(&members(1, &urls), 1, 11, listener_1, listening.clone());
            let listener_2 = Listener { socket: listener_2, tls: None };
            let connecting = Tls { allowed: CertificateFilter::All, ..connecting.clone() };
            let mut two = TestMember::start_with(&members(2, &urls), 1, 12, listener_2, connecting);
            if is_member {
                connected(&mut one, &mut two).await;
                talk(&mut one, &mut two).await;
            } else {
                until([&mut one, &mut two], |[_, two]| two.has_lost(1)).await;
                assert!(!one.is_connected() && !two.is_connected(), "{why}");
            }
        }
    });
}

#[test]
fn plain_text_and_tls_do_not_mix() {
    run(async {
        let signer = Signer::new();
        let (first, second) = (signer.member("first"), signer.member("second"));
        let ((listener_1, url_1), (listener_2, url_2)) = (secure_listener(&first), listener());
        // Each member uses the wrong protocol to connect to the other one.
        let urls = [&url_1.replace("https", "http"), &url_2.replace("http", "https")];
        let mut one = TestMember::start_with(&members(1, &urls), 1, 11, listener_1, first);
        let listener_2 = Listener { socket: listener_2, tls: None };
        let mut two = TestMember::start_with(&members(2, &urls), 1, 12, listener_2, second);
        until([&mut one, &mut two], |[one, two]| one.has_lost(2) && two.has_lost(1)).await;
        assert!(!one.is_connected() && !two.is_connected());
    });
}

#[test]
fn a_new_certificate_takes_effect_without_a_restart() {
    run(async {
        let signer = Signer::new();
        let (first, second) = (signer.member("first"), signer.member("second"));
        let ((listener_1, url_1), (listener_2, url_2)) =
            (secure_listener(&first), secure_listener(&second));
        // Replace the second member's certificate with one for a different address.
        signer.pair("second", "10.1.2.3");
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start_with(&members(1, &urls), 1, 11, listener_1, first);
        let mut two = TestMember::start_with(&members(2, &urls), 1, 12, listener_2, second);
        until([&mut one, &mut two], |[one, two]| one.has_lost(2) && two.has_lost(1)).await;
        assert!(!one.is_connected() && !two.is_connected());
        signer.pair("second", "127.0.0.1");
        connected(&mut one, &mut two).await;
    });
}

#[test]
fn idle_strangers_do_not_lock_out_a_member() {
    run(async {
        let signer = Signer::new();
        let (first, second) = (signer.member("first"), signer.member("second"));
        let ((listener_1, url_1), (listener_2, url_2)) =
            (secure_listener(&first), secure_listener(&second));
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start_with(&members(1, &urls), 1, 11, listener_1, first);
        let connect = |_| TcpStream::connect(&url_1["https://".len()..]).expect("it listens");
        let _silent: Vec<_> = (0..100).map(connect).collect();
        let mut two = TestMember::start_with(&members(2, &urls), 1, 12, listener_2, second);
        connected(&mut one, &mut two).await;
    });
}

#[test]
fn many_strangers_cannot_abort_a_members_handshake() {
    run(async {
        let signer = Signer::new();
        let (first, second) = (signer.member("first"), signer.member("second"));
        let ((listener_1, url_1), (listener_2, url_2)) = (secure_listener(&first), listener());
        let _one = TestMember::start_with(&members(1, &[&url_1, &url_2]), 1, 11, listener_1, first);
        listener_2.accept().expect("the first member knows the address of the second");
        let address = url_1["https://".len()..].parse().expect("an address");
        let member = TcpStream::connect(address).expect("it listens");
        let stranger = |last| connect_from(&format!("127.0.1.{last}"), address);
        let strangers: Vec<_> = (0..=255).map(stranger).collect();
        assert_eq!(
            (&strangers[0]).read(&mut [0]).expect("a socket"),
            0,
            "its handshake is aborted"
        );
        let mut member = Connection::new(member, None, Timeouts::default()).expect("a socket");
        member.secure(&second, "127.0.0.1").expect("its handshake continues");
    });
}

/// Sends as many MiB as the first byte of the request says.
pub(super) fn serve_mebibytes(mut peer: Connection, _: Release) -> io::Result<()> {
    let mut count = [0];
    peer.read_exact(&mut count)?;
    (0..count[0]).try_for_each(|n| peer.write_all(&vec![n; 1 << 20]))
}

#[test]
fn a_checkpoint_is_copied_with_and_without_tls() {
    let signer = Signer::new();
    let (first, second) = (signer.member("first"), signer.member("second"));
    for is_secure in [false, true] {
        let (listener, url) = if is_secure {
            secure_listener(&first)
        } else {
            let (socket, url) = listener();
            (Listener { socket, tls: None }, url)
        };
        let all = [&url, &url];
        let tls = Arc::new(first.clone());
        let _contacts = start(
            &members(1, &all),
            Layout { cores: 1, lanes: LANES },
            11,
            vec![listener],
            &tls,
            Timeouts::default(),
            Box::new(serve_mebibytes),
        )
        .expect("threads");
        let checkpoints = CheckpointClient::new(
            &members(2, &all),
            LANES,
            Arc::new(second.clone()),
            Timeouts::default(),
        );
        let mut peer = checkpoints
            .connect(&Route::to(&members(2, &all).configuration.members[0]))
            .expect("accepted");
        peer.write_all(&[3]).expect("sent");
        let mut bytes = Vec::new();
        peer.read_to_end(&mut bytes).expect("all of it");
        assert!(bytes.chunks(1 << 20).zip(0..).all(|(part, n)| part.iter().all(|byte| *byte == n)));
        assert_eq!(bytes.len(), 3 << 20);
    }
}
