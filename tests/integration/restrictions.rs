//! A check of certificates applies to everyone, or the member says so: it does not start, or it reports
//! a condition.

use std::fs;
use std::path::Path;
use std::process::Command;

use cored_config::tls::Pair;
use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use rcgen::{ExtendedKeyUsagePurpose, SerialNumber};
use serde_json::json;

use crate::common::certificates::{Authority, connect, get_status_line, tunnel};
use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::{self, Process, READY, Server, ServerSetup, ctl};
use crate::conditions::wait_for_condition;

fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// `prefix` is empty or `peer-`.
fn tls_flags(prefix: &str, pair: &Pair, trusted: &Path) -> Vec<String> {
    let files = [("cert", &*pair.cert_file), ("key", &pair.key_file), ("trusted-ca", trusted)];
    files.map(|(name, path)| flag(&format!("{prefix}{name}-file"), path)).into()
}

fn write_bundle(path: &Path, authorities: &[&Authority]) {
    let read = |it: &&Authority| fs::read_to_string(&it.file).expect("readable");
    let next = path.with_extension("next");
    fs::write(&next, authorities.iter().map(read).collect::<String>()).expect("written");
    fs::rename(next, path).expect("renamed");
}

#[track_caller]
fn assert_does_not_start(command: &mut Command, reason: &str) {
    let mut process = Process::spawn(command);
    assert!(!process.output.wait_for(READY, 0), "it has started");
    let (status, log) = process.end();
    assert!(status.code() == Some(1) && log.contains(reason), "{log}");
}

fn standby_admits_only_clients_of_its_source(binary: &Path) {
    let directory = common::directory();
    let [authority, foreign] =
        ["authority", "foreign"].map(|it| Authority::new(directory.path(), it));
    let [own, follower] = ["server", "follower"].map(|name| authority.issue(name));
    let [theirs, ours] = ["theirs.pem", "ours.pem"].map(|name| directory.path().join(name));
    write_bundle(&theirs, &[&authority]);
    write_bundle(&ours, &[&authority, &foreign]);
    let place = ServerSetup { binary: binary.to_owned(), ..ServerSetup::new() };
    let there = format!("https://127.0.0.1:{}", place.client);
    let mut source = Server::start_in(place, |command| {
        command.args(tls_flags("", &own, &theirs)).args(["--listen-client-urls", &there]);
    });
    let follow = [
        format!("--follow={there}"),
        flag("follow-cacert", &authority.file),
        flag("follow-cert", &follower.cert_file),
        flag("follow-key", &follower.key_file),
    ];
    let place = ServerSetup::new();
    assert_does_not_start(place.command().args(&follow), "clients without a certificate could");

    let secure = common::free_port();
    let guard = |command: &mut Command| {
        command.args(&follow).args(tls_flags("", &own, &ours));
        command.arg(format!("--listen-client-urls=https://127.0.0.1:{secure}"));
    };
    let mut command = place.command();
    guard(&mut command);
    assert_does_not_start(&mut command, "foreign");
    let elsewhere = common::directory();
    write_bundle(&ours, &[&Authority::new(elsewhere.path(), "authority")]);
    assert_does_not_start(&mut command, "which the source does not trust");

    write_bundle(&ours, &[&authority]);
    tunnel(place.client, secure, &authority.client(Some(&follower)));
    let standby = Server::start_in(place, guard);
    standby.put("key", "value");
    write_bundle(&ours, &[&authority, &foreign]);
    wait_for_condition(standby.port(), "access_unrestricted");
    let put = || standby.call("/v3/kv/put", &json!({ "key": common::http::b64("key") })).0;
    assert_eq!(put(), 503);

    write_bundle(&ours, &[&authority]);
    wait_until("it forwards again", || put() == 200);
    write_bundle(&theirs, &[&authority, &foreign]);
    source.process.kill();
    source.restart_with(|command| {
        command.args(tls_flags("", &foreign.issue("renewed"), &theirs));
        command.args(["--listen-client-urls", &there]);
    });
    wait_for_condition(standby.port(), "source_handshake_fails");
}

#[test]
fn a_standby_admits_only_clients_of_its_source() {
    standby_admits_only_clients_of_its_source(&common::binary());
}

#[test]
#[ignore = "needs an etcd"]
fn a_standby_admits_only_clients_of_its_etcd() {
    standby_admits_only_clients_of_its_source(&common::etcd());
}

#[test]
fn only_a_member_that_can_be_switching_to_tls_may_have_a_peer_ca_without_it() {
    let place = ServerSetup::new();
    let authority = Authority::new(place.directory.path(), "authority");
    let flags = tls_flags("peer-", &authority.issue("member"), &authority.file);
    assert_does_not_start(place.command().args(&flags), "would restrict nobody");

    let mut server = Server::start_in(place, |_| ());
    server.stop();
    server.restart_with(|command| _ = command.args(&flags));
    let cause = wait_for_condition(server.port(), "access_unrestricted");
    assert!(cause.contains("admits anyone as a member"), "{cause}");
}

/// Each member's own files are consistent, so only a connection shows the fault.
#[test]
fn a_half_finished_rotation_of_the_ca_is_reported_while_the_connections_are_open() {
    let directory = common::directory();
    let [old, new] = ["old", "new"].map(|name| Authority::new(directory.path(), name));
    let bundle = |at: usize| directory.path().join(format!("bundle{at}.pem"));
    let cluster = Cluster::start_with("https", |at| {
        write_bundle(&bundle(at), &[&old, &new]);
        let issuer = if at == 0 { &new } else { &old };
        tls_flags("peer-", &issuer.issue(&format!("m{at}")), &bundle(at))
    });
    cluster.wait_equal();
    write_bundle(&bundle(0), &[&new]);
    for port in cluster.ports() {
        let cause = wait_for_condition(port, "peer_rejected");
        assert!(cause.contains("no trusted CA has signed it"), "{cause}");
    }
    let (Ok(status) | Err(status)) = ctl::run(&cluster.ports(), &["status"]);
    assert!(status.contains("--peer-trusted-ca-file"), "{status}");
}

#[test]
fn a_client_of_a_shared_ca_cannot_connect_as_a_member() {
    let directory = common::directory();
    let [shared, other] = ["shared", "other"].map(|name| Authority::new(directory.path(), name));
    let own = shared.issue("member");
    let nameless = shared.issue_with("nameless", |it| it.subject_alt_names.clear());
    let client = shared.issue_with("client", |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    let admitted = |of_clients: &Authority| {
        let place = ServerSetup::new();
        let clients = format!("http://127.0.0.1:{0},https://127.0.0.1:{0}", place.client);
        let url = format!("https://127.0.0.1:{}", place.peer);
        let mut command = place.command();
        command
            .args(tls_flags("", &own, &of_clients.file))
            .args(["--listen-client-urls", &clients]);
        command.args(tls_flags("peer-", &own, &shared.file)).args(["--listen-peer-urls", &url]);
        command.args(["--initial-advertise-peer-urls", &url, "--name=m"]);
        let process = Process::spawn(command.arg(format!("--initial-cluster=m={url}")));
        assert!(process.output.wait_for(READY, 0), "{}", process.output.text());
        [&own, &nameless, &client].map(|pair| {
            let trusted_ca_file = Some(shared.file.clone());
            let tls = Tls { pair: Some(pair.clone()), trusted_ca_file, ..Tls::default() };
            let timeouts = Timeouts { handshake_ms: 60_000, hello_ms: 60_000, ..<_>::default() };
            cored_peer::fetch_cluster_info(std::slice::from_ref(&url), &tls, timeouts).is_ok()
        })
    };
    assert_eq!(admitted(&shared), [true, false, false]);
    assert_eq!(admitted(&other), [true; 3]);
}

fn issue_serial(authority: &Authority, serial: u64) -> Pair {
    let name = format!("serial{serial}");
    authority.issue_with(&name, |it| it.serial_number = Some(SerialNumber::from(serial)))
}

/// Nobody connects after the revocation, so only the member itself can find it.
#[test]
fn a_revoked_client_loses_its_open_connection() {
    let place = ServerSetup::new();
    let authority = Authority::new(place.directory.path(), "authority");
    let port = place.client;
    let mut flags = tls_flags("", &authority.issue("server"), &authority.file);
    flags.push(flag("client-crl-file", &authority.revoke(&[])));
    flags.push(format!("--listen-client-urls=https://127.0.0.1:{port}"));
    let _server = Server::start_in(place, |command| _ = command.args(&flags));
    let mut open = [1, 2]
        .map(|serial| connect(port, &authority.client(Some(&issue_serial(&authority, serial)))));
    let mut served = || open.each_mut().map(|it| get_status_line(it, "/version").is_ok());
    assert_eq!(served(), [true, true]);
    authority.revoke(&[1]);
    wait_until("only the revoked client is disconnected", || served() == [false, true]);
    assert_eq!(served(), [false, true]);
}

#[test]
fn a_revoked_member_loses_its_open_connections() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let list = authority.revoke(&[]);
    let cluster = Cluster::start_with("https", |at| {
        let own = issue_serial(&authority, at as u64 + 1);
        let mut flags = tls_flags("peer-", &own, &authority.file);
        // The revoked member does not cooperate.
        flags.extend((at != 2).then(|| flag("peer-crl-file", &list)));
        flags
    });
    cluster.wait_equal();
    authority.revoke(&[3]);
    wait_until("it is cut off", || cluster.status(2)["leader"].is_null());
    cluster.leader(&[0, 1]);
}

#[test]
fn no_block_of_a_pem_file_is_skipped() {
    let place = ServerSetup::new();
    let directory = place.directory.path().to_owned();
    let authorities = ["a", "b", "c"].map(|name| Authority::new(&directory, name));
    let read = |path: &Path| fs::read_to_string(path).expect("readable");
    let [a, b, c] = authorities.each_ref().map(|it| read(&it.file));
    let own = authorities[0].issue("server");
    let from_windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    for path in [&own.cert_file, &own.key_file] {
        fs::write(path, from_windows(&read(path))).expect("written");
    }
    let list = |serial| {
        let der = fs::read(authorities[0].revoke(&[serial])).expect("readable");
        format!("-----BEGIN X509 CRL-----\n{}\n-----END X509 CRL-----\n", common::http::b64(der))
    };
    let [bundle, revoked] = ["bundle.pem", "lists.pem"].map(|name| directory.join(name));
    fs::write(&revoked, from_windows(&(list(7) + &list(8)))).expect("written");
    let port = place.client;
    let mut flags = tls_flags("", &own, &bundle);
    flags.push(flag("client-crl-file", &revoked));
    flags.push(format!("--listen-client-urls=https://127.0.0.1:{port}"));

    fs::write(&bundle, format!("{a}{}{c}", &b[1..])).expect("written");
    assert_does_not_start(place.command().args(&flags), "bundle.pem: line");

    fs::write(&bundle, format!("{}{}{c}", from_windows(&a), b.trim_end())).expect("written");
    let _server = Server::start_in(place, |command| _ = command.args(&flags));
    let is_admitted = |issuer: &Authority, serial: u64| {
        let serial = Some(SerialNumber::from(serial));
        let pair = issuer.issue_with("client", |it| it.serial_number = serial);
        get_status_line(&mut connect(port, &authorities[0].client(Some(&pair))), "/health").is_ok()
    };
    assert_eq!(authorities.each_ref().map(|it| is_admitted(it, 1)), [true; 3]);
    assert_eq!([7, 8].map(|serial| is_admitted(&authorities[0], serial)), [false; 2]);
}

#[test]
fn a_host_whitelist_applies_with_tls_if_it_would_otherwise_restrict_nobody() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let own = authority.issue("server");
    // The requests name `localhost`.
    for (hosts, has_plaintext, expected) in
        [("a.example", false, "421"), ("localhost", false, "200"), ("a.example", true, "200")]
    {
        let place = ServerSetup::new();
        let mut urls = format!("https://127.0.0.1:{}", place.client);
        if has_plaintext {
            urls += &format!(",http://127.0.0.1:{}", common::free_port());
        }
        let server = Server::start_in(place, |command| {
            command.args([flag("cert-file", &own.cert_file), flag("key-file", &own.key_file)]);
            command.args(["--listen-client-urls", &urls, "--host-whitelist", hosts]);
        });
        for (path, expected) in [("/", expected), ("/health", "200")] {
            let mut connection = connect(server.port(), &authority.client(None));
            let line = get_status_line(&mut connection, path).expect("a response");
            assert!(line.contains(expected), "{urls} {hosts} {path}: {line}");
        }
    }
}

#[test]
fn cipher_flags_without_tls_are_reported() {
    for flag in ["--tls-min-version=TLS1.3", "--cipher-suites=TLS_AES_128_GCM_SHA256"] {
        let server = Server::start_with(|command| _ = command.arg(flag));
        let log = server.process.output.text();
        assert!(log.contains("flag applies to no listener"), "{log}");
    }
}
