//! Every command that acts or advises on a member being down, under every way of being blind to a
//! healthy cluster. None may change it or advise a change, and each must name the real cause.

use std::path::Path;
use std::thread;

use cored_config::tls::Pair;
use rcgen::date_time_ymd;

use crate::common::certificates::{Authority, tunnel};
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::network::LinkState;
use crate::common::wait::wait_until;
use crate::common::{self, Server, ServerSetup, ctl};

const COMMANDS: [&str; 3] = ["member replace m2 --yes", "recover", "report"];

/// What output that advises or reports a change contains.
const CHANGES: [&str; 5] =
    ["coredctl recover", "member replace", "best survivor", "Removed", "Stop "];

/// A client's settings, by the names of the flags without their prefix, and what its error must say.
struct Blindness {
    url: String,
    flags: Vec<(&'static str, String)>,
    cause: &'static str,
}

fn path(path: &Path) -> String {
    path.display().to_string()
}

/// Returns the right settings, with the cause "", and then the wrong ones.
fn settings(authority: &Authority, url: &str) -> Vec<Blindness> {
    let other = Authority::new(authority.file.parent().expect("a directory"), "other");
    let expired = authority.issue_with("expired", |it| it.not_after = date_time_ymd(2020, 1, 1));
    let right = authority.issue("client");
    let with = |url: &str, ca: &Authority, pair: Option<&Pair>, user: &str, cause| {
        let mut flags = vec![("cacert", path(&ca.file)), ("user", user.to_owned())];
        flags.extend(
            pair.into_iter()
                .flat_map(|it| [("cert", path(&it.cert_file)), ("key", path(&it.key_file))]),
        );
        Blindness { url: url.to_owned(), flags, cause }
    };
    let at = |url: &str, cause| with(url, authority, Some(&right), "root:pw", cause);
    vec![
        at(url, ""),
        with(url, authority, None, "root:pw", "TLS fails"),
        with(url, authority, Some(&other.issue("stranger")), "root:pw", "TLS fails"),
        with(url, authority, Some(&expired), "root:pw", "TLS fails"),
        with(url, &other, Some(&right), "root:pw", "TLS fails"),
        with(url, authority, Some(&right), "root:wrong", "rejects the credentials"),
        at(&url.replace("https", "http"), "requires https://"),
        at(&url.replace("127.0.0.1", "127.0.0.2"), "for another name"),
        at("https://127.0.0.1:1", "is not responding"),
        at("https://unknown.invalid:2379", "is not responding"),
    ]
}

/// Runs coredctl in a directory of its own, and returns what it has printed.
fn run(blindness: &Blindness, words: &str) -> Result<String, String> {
    let (mut command, directory) = (ctl::without_timeouts(), common::directory());
    command.env_clear().current_dir(directory.path()).args([
        "--command-timeout=2s",
        "--endpoints",
        &blindness.url,
    ]);
    command.args(blindness.flags.iter().map(|(name, value)| format!("--{name}={value}")));
    ctl::output(command.args(words.split(' ')))
}

fn assert_names_cause(blindness: &Blindness, words: &str) {
    wait_until(&format!("{words} says {:?}", blindness.cause), || {
        let (Ok(text) | Err(text)) = run(blindness, words);
        assert!(!CHANGES.iter().any(|it| text.contains(it)), "{words}: {text}");
        let names_cause = text.contains(blindness.cause);
        if !names_cause {
            println!("{words}: {text}");
        }
        names_cause
    });
}

fn follow_flags(blindness: &Blindness) -> Vec<String> {
    let flags = blindness.flags.iter().map(|(name, value)| format!("--follow-{name}={value}"));
    flags.chain([format!("--follow={}", blindness.url), "--cores=1".to_owned()]).collect()
}

#[test]
fn no_command_takes_a_rejection_or_a_wrong_address_for_a_loss() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let (own, ports) = (authority.issue("server"), [(); 3].map(|()| common::free_port()));
    let _cluster = Cluster::start_many(3, |at| {
        // Nobody reaches the last member's client port.
        let advertised = if at == 2 { 1 } else { ports[at] };
        let flags = format!(
            "{LONG_ELECTION_TIMEOUT} --cores=1 --bcrypt-cost=4 --client-cert-auth --cert-file={} --key-file={} --trusted-ca-file={} \
             --listen-client-urls=https://0.0.0.0:{} --advertise-client-urls=https://127.0.0.1:{advertised}",
            path(&own.cert_file),
            path(&own.key_file),
            path(&authority.file),
            ports[at]
        );
        flags.split(' ').map(str::to_owned).collect()
    });
    let all = settings(&authority, &format!("https://127.0.0.1:{}", ports[0]));
    let (right, wrong) = all.split_first().expect("the right settings");
    for words in ["user add root:pw", "user grant-role root root", "auth enable"] {
        run(right, &format!("{words} --command-timeout=60s")).expect(words);
    }
    let members = || common::wait::wait_for("the members", || run(right, "member list").ok());
    let before = members();
    let (place, secure) = (ServerSetup::new(), common::free_port());
    tunnel(place.client, secure, &authority.client(Some(&authority.issue("operator"))));
    let guarded = [
        format!("--listen-client-urls=https://127.0.0.1:{secure}"),
        format!("--cert-file={}", path(&own.cert_file)),
        format!("--key-file={}", path(&own.key_file)),
        format!("--trusted-ca-file={}", path(&authority.file)),
    ];
    let mut standby = Server::start_in(place, |it| _ = it.args(follow_flags(right)).args(&guarded));
    let metrics = || standby.http().request("GET", "/metrics", b"").expect("a response").text();
    wait_until("it replicates", || metrics().contains("state=\"replicating\"} 1"));
    assert!(metrics().contains("cored_certificate_expiry_timestamp_seconds{file="));

    thread::scope(|scope| {
        for blindness in wrong {
            scope.spawn(|| COMMANDS.iter().for_each(|words| assert_names_cause(blindness, words)));
        }
        for (words, cause) in COMMANDS.into_iter().zip([
            "client port is blocked",
            "nothing to recover",
            "It is running",
        ]) {
            assert_names_cause(
                &Blindness { cause, url: right.url.clone(), flags: right.flags.clone() },
                words,
            );
        }
    });
    assert_eq!(members(), before);
    for blindness in wrong {
        standby.process.kill();
        standby.restart_with(|command| _ = command.args(follow_flags(blindness)).args(&guarded));
        wait_until(&format!("the standby says {:?}", blindness.cause), || {
            let status = ctl::run(&[standby.port()], &["follow", "status", "--user=root:pw"]);
            let log = standby.process.output.text();
            status.unwrap_or_else(|text| text).contains(blindness.cause)
                || log.contains(blindness.cause)
        });
    }
}

#[test]
fn no_command_takes_a_cut_for_a_loss() {
    let (mut cluster, network) = Cluster::start_through_proxies(3);
    let (ports, members) = (cluster.ports(), cluster.member_ids(0));
    // So that it knows the others' client URLs after a restart.
    cluster.wait_equal();
    ctl::output(
        ctl::without_timeouts().args([&format!("--endpoints=127.0.0.1:{}", ports[2]), "defrag"]),
    )
    .expect("a checkpoint");
    (0..2).for_each(|other| network.set(2, other, LinkState::Lost));
    cluster.leader(&[0, 1]);
    thread::scope(|scope| {
        let causes = [
            (0, ["m2 is running", "nothing to recover", "m2"]),
            (2, ["has no quorum", "nothing to recover", "m2"]),
        ];
        for (at, causes) in causes {
            for (words, cause) in COMMANDS.into_iter().zip(causes) {
                let blindness = Blindness {
                    url: format!("http://127.0.0.1:{}", ports[at]),
                    flags: Vec::new(),
                    cause,
                };
                scope.spawn(move || assert_names_cause(&blindness, words));
            }
        }
    });
    assert_eq!(cluster.member_ids(0), members);

    // Nor may it be forced to continue alone, although it reaches no peer port.
    cluster.members[2].process.kill();
    cluster.restart_with(2, |command| _ = command.arg("--force-new-cluster"));
    let (status, log) = cluster.members[2].process.end();
    assert!(!status.success() && log.contains("is running"), "{log}");
}
