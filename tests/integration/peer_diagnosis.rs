//! A member that cannot connect to its peers says why, and does not blame the network.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;

use cored_config::tls::Pair;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, SanType, date_time_ymd};
use serde_json::{Value, json};

use crate::common::certificates::Authority;
use crate::common::wait::{wait_for, wait_until};
use crate::common::{self, Process, ServerSetup, ctl};
use crate::conditions::wait_for_condition;

/// A member that may never become ready.
struct Member {
    place: ServerSetup,
    process: Process,
}

/// Starts a member for each of `urls`, which lack their ports.
fn start(urls: &[&str], flags: impl Fn(usize, &ServerSetup) -> Vec<String>) -> Vec<Member> {
    let places: Vec<_> = urls.iter().map(|_| ServerSetup::new()).collect();
    let urls: Vec<_> =
        urls.iter().zip(&places).map(|(url, it)| format!("{url}:{}", it.peer)).collect();
    let list: Vec<_> = urls.iter().enumerate().map(|(at, url)| format!("m{at}={url}")).collect();
    let start = |(at, place): (usize, ServerSetup)| {
        let mut command = place.command();
        command.args(["--name", &format!("m{at}"), "--initial-cluster", &list.join(",")]);
        command.args(["--listen-peer-urls", &urls[at], "--initial-advertise-peer-urls", &urls[at]]);
        let process = Process::spawn(command.arg("--cores=1").args(flags(at, &place)));
        Member { place, process }
    };
    places.into_iter().enumerate().map(start).collect()
}

fn tls_flags(pair: &Pair, trusted: &Path) -> Vec<String> {
    vec![
        format!("--peer-cert-file={}", pair.cert_file.display()),
        format!("--peer-key-file={}", pair.key_file.display()),
        format!("--peer-trusted-ca-file={}", trusted.display()),
    ]
}

fn only_for(address: [u8; 4]) -> impl FnOnce(&mut CertificateParams) {
    move |params| params.subject_alt_names = vec![SanType::IpAddress(address.into())]
}

/// Waits until `status` has exactly one finding about connections, which has each of `parts` once. A
/// member that has yet to start, or a busy machine, causes further findings for a while.
fn wait_for_one_finding(members: &[Member], parts: &[&str]) {
    let ports: Vec<u16> = members.iter().map(|it| it.place.client).collect();
    wait_until(&format!("one finding has {parts:?}"), || {
        let (Ok(text) | Err(text)) = ctl::run(&ports, &["status", "-w", "json"]);
        let status: Value = text.parse().unwrap_or_default();
        let findings =
            status["findings"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let is_relevant =
            |it: &&str| ["connect", "network", "no leader"].iter().any(|part| it.contains(part));
        let findings: Vec<&str> = findings.filter(is_relevant).collect();
        println!("{findings:#?}");
        let [finding] = findings[..] else { return false };
        !finding.contains("network") && parts.iter().all(|part| finding.matches(part).count() == 1)
    });
}

fn wait_for_log(member: &Member, parts: &[&str]) {
    wait_until(&format!("a log line has {parts:?}"), || {
        member.process.output.text().lines().any(|line| parts.iter().all(|it| line.contains(it)))
    });
}

#[test]
fn certificates_that_lack_the_source_address_are_one_finding() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    // Connections to these addresses come from 127.0.0.1.
    let members =
        start(&["https://127.0.0.10", "https://127.0.0.11", "https://127.0.0.12"], |at, _| {
            let pair =
                authority.issue_with(&format!("m{at}"), only_for([127, 0, 0, 10 + at as u8]));
            tls_flags(&pair, &authority.file)
        });
    let compared =
        |at| format!("for 127.0.0.1{at}: it does not match the source address 127.0.0.1");
    let [first, second, third] = [0, 1, 2].map(compared);
    let advice = "--peer-skip-client-san-verification";
    wait_for_one_finding(&members, &[&first, &second, &third, "have no leader", advice]);
    wait_for_log(&members[0], &["cannot connect to a member", "the other side rejects", &first]);
    let rejected = "rejected a connection from a member";
    wait_for_log(&members[0], &[rejected, &second]);
    let log = members[0].process.output.text();
    assert_eq!(log.lines().filter(|it| it.contains(rejected) && it.contains(&second)).count(), 1);
}

#[test]
fn one_faulty_certificate_is_one_finding_and_both_sides_log_the_reason() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let good = authority.issue("good");
    let foreign = Authority::new(directory.path(), "other").issue("foreign");
    let expired = authority.issue_with("expired", |it| it.not_after = date_time_ymd(2020, 1, 1));
    let for_servers = authority.issue_with("server", |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let elsewhere = authority.issue_with("elsewhere", |it| it.subject_alt_names.clear());
    for (pair, reason, own_reason) in [
        (foreign, "no trusted CA has signed it", "no trusted CA has signed it"),
        (expired, "it expired at 2020-01-01", "it expired at 2020-01-01"),
        (for_servers, "extended key usage clientAuth", "extended key usage clientAuth"),
        (authority.issue("unlisted"), "not among the allowed ones", "none of the allowed names"),
        (elsewhere, "not valid for the host 127.0.0.1", "only its log has the reason"),
    ] {
        let members = start(&["https://127.0.0.1"; 2], |at, _| {
            let mut flags = tls_flags([&good, &pair][at], &authority.file);
            if at == 0 {
                flags.push(
                    "--peer-cert-allowed-cn=good,foreign,expired,server,elsewhere".to_owned(),
                );
            }
            flags
        });
        wait_for_log(&members[0], &["the other side presents the certificate", reason]);
        wait_for_log(&members[1], &["the other side rejects the certificate", own_reason]);
        wait_for_one_finding(&members, &[reason]);
    }
}

#[test]
fn a_member_that_could_never_join_is_asked_at_its_endpoint() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let good = authority.issue("good");
    let foreign = Authority::new(directory.path(), "other").issue("foreign");
    let members = start(&["https://127.0.0.1"; 3], |at, _| {
        tls_flags([&good, &good, &foreign][at], &authority.file)
    });
    let ports: Vec<u16> = members.iter().map(|it| it.place.client).collect();
    wait_until("the others have a leader, and m2's own conditions are shown", || {
        let (Ok(text) | Err(text)) = ctl::run(&ports, &["status", "-w", "json"]);
        let status: Value = text.parse().unwrap_or_default();
        let member = &status["members"][2];
        let mut conditions = member["conditions"].as_array().into_iter().flatten();
        status["writes_fail"] == false
            && member["name"] == "m2"
            && conditions.any(|it| it == "peer_rejected")
            && !text.contains("has not joined yet")
    });
}

#[test]
fn a_peer_url_with_the_wrong_scheme_is_named_on_both_sides() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let pair = authority.issue("member");
    let members = start(&["https://127.0.0.1", "http://127.0.0.1"], |at, place| {
        let listen =
            format!("--listen-peer-urls={}://127.0.0.1:{}", ["http", "https"][at], place.peer);
        [tls_flags(&pair, &authority.file), vec![listen]].concat()
    });
    for message in ["cannot connect to a member", "rejected a connection"] {
        wait_for_log(&members[0], &[message, "the other side uses TLS"]);
        wait_for_log(&members[1], &[message, "the other side does not use TLS"]);
    }
    wait_for_one_finding(&members, &["Use the same scheme"]);
}

/// Responds on its peer port as etcd does.
fn imitate_etcd(listener: TcpListener) {
    for socket in listener.incoming().flatten() {
        std::thread::spawn(move || {
            let mut reader = BufReader::new(&socket);
            let mut line = Vec::new();
            reader.read_until(b'\n', &mut line)?;
            let response = if line.starts_with(b"GET /members ") {
                "HTTP/1.0 200 OK\r\nX-Etcd-Cluster-Id: 1\r\n\r\n[]"
            } else {
                "HTTP/1.1 400 Bad Request\r\n\r\n"
            };
            (&socket).write_all(response.as_bytes())
        });
    }
}

/// Starts a member whose only peer is at `url`.
fn start_beside(url: &str, place: &ServerSetup, flags: &[String]) -> Process {
    let list = format!("--initial-cluster=old={url},under-test=http://127.0.0.1:{}", place.peer);
    Process::spawn(place.command().args([&list, "--cores=1"]).args(flags))
}

/// Asserts that a new member exits because etcd is at `url`.
fn assert_cannot_join_etcd(url: &str, flags: &[String]) {
    for state in ["existing", "new"] {
        let place = ServerSetup::new();
        // The timeouts for peers grow with the election timeout.
        let own =
            [format!("--initial-cluster-state={state}"), "--election-timeout=20000".to_owned()];
        let (status, log) = start_beside(url, &place, &[flags, &own].concat()).end();
        let last = log.lines().last().unwrap_or_default();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(last.contains("is etcd") && last.contains("docs/migration.md"), "{log}");
    }
}

#[test]
fn a_member_says_that_its_peer_is_etcd_whichever_starts_first() {
    let port = common::free_port();
    let url = format!("http://127.0.0.1:{port}");
    let place = ServerSetup::new();
    let _early = start_beside(&url, &place, &[]);
    wait_for_condition(place.client, "member_unreachable");
    let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
    std::thread::spawn(move || imitate_etcd(listener));
    wait_until("it says so", || {
        wait_for_condition(place.client, "peer_rejected").contains("is etcd")
    });
    assert_cannot_join_etcd(&url, &[]);
}

#[test]
#[ignore = "needs an etcd"]
fn a_real_etcd_is_recognized_with_and_without_tls() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let flags = tls_flags(&authority.issue("member"), &authority.file);
    for scheme in ["http", "https"] {
        let place = ServerSetup { binary: common::etcd(), ..ServerSetup::new() };
        let url = format!("{scheme}://127.0.0.1:{}", place.peer);
        let mut command = place.command();
        command.args(["--listen-peer-urls", &url, "--initial-advertise-peer-urls", &url]);
        command.arg(format!("--initial-cluster=under-test={url}")).args(&flags);
        let _etcd = Process::spawn(&mut command);
        wait_for("etcd serves", || {
            let mut http = common::Http::try_connect(place.client).ok()?;
            http.request("POST", "/v3/kv/range", json!({ "key": "YQ==" }).to_string().as_bytes())
                .ok()
        });
        assert_cannot_join_etcd(&url, if scheme == "https" { &flags } else { &[] });
    }
}
