//! A cluster repairs a corrupt member by itself, and `coredctl` replaces a lost member or recovers
//! from the loss of a majority.

use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::common::cluster::{Cluster, Member};
use crate::common::http::b64;
use crate::common::wait::{wait_for, wait_until};
use crate::common::writers::Writers;
use crate::common::{self, Http, Server, ServerSetup, ctl};

/// With this flag, every read of a value goes to the disk.
pub const NO_CACHE: &str = "--value-cache-bytes=0";

pub const REPAIRED: &str = "repaired the checkpoint";

/// They fill about 3 MB.
pub const ACCOUNTS: usize = 100;

pub fn account(number: usize) -> String {
    format!("account/{number:03}")
}

fn balance(number: usize) -> String {
    format!("balance-of-{number:03}=1000;{}", ".".repeat(30_000))
}

/// Writes the accounts, and has every member put them into a checkpoint.
pub fn write_accounts(cluster: &Cluster, through: usize) {
    let mut http = Http::connect(cluster.ports()[through]);
    for number in 0..ACCOUNTS {
        http.put(&account(number), &balance(number)).expect("a response").expect("written");
    }
    cluster.wait_equal();
    cluster.wait_for_latest_version();
    for at in 0..cluster.members.len() {
        assert_eq!(cluster.call(at, "/v3/maintenance/defragment", &json!({})).0, 200);
    }
}

/// Changes a balance from 1000 to 9000, which is one bit, in the checkpoint of a running member.
pub fn flip_balance(place: &ServerSetup, number: usize) {
    let wanted = format!("balance-of-{number:03}=");
    let files = std::fs::read_dir(place.member().join("checkpoint")).expect("readable");
    let flip = |path: &std::path::PathBuf| {
        let at = std::fs::read(path)
            .ok()?
            .windows(wanted.len())
            .position(|it| it == wanted.as_bytes())?;
        let file = std::fs::File::options().write(true).open(path).ok()?;
        file.write_all_at(b"9", (at + wanted.len()) as u64).and_then(|()| file.sync_all()).ok()
    };
    assert!(files.filter_map(|entry| flip(&entry.ok()?.path())).count() > 0);
}

#[test]
fn a_bit_that_flips_after_its_first_read_is_never_served() {
    let cluster = Cluster::start_many(1, |_| vec![NO_CACHE.into()]);
    write_accounts(&cluster, 0);
    let range = json!({ "key": b64(account(50)) });
    assert_eq!(cluster.call(0, "/v3/kv/range", &range).0, 200);
    flip_balance(&cluster.members[0].place, 50);
    let keep = json!({ "key": b64(account(50)), "ignore_value": true });
    for (path, body) in [("/v3/kv/put", keep), ("/v3/kv/range", range)] {
        assert_eq!(cluster.call(0, path, &body).1["message"], "etcdserver: corrupt cluster");
    }
    ctl::wait_for_report(&cluster.ports(), &["m0 has corrupt data", "Restore a backup"]);

    // Only the requests that need the value fail, and overwriting it ends the corruption.
    let mut http = Http::connect(cluster.ports()[0]);
    assert_eq!(http.get(&account(51)).expect("a response"), Some(balance(51)));
    let revision = http.put(&account(50), "new").expect("a response").expect("written");
    assert_eq!(cluster.call(0, "/v3/kv/compaction", &json!({ "revision": revision })).0, 200);
    assert_eq!(cluster.call(0, "/v3/maintenance/defragment", &json!({})).0, 200);
    assert!(cluster.members[0].process.output.wait_for(REPAIRED, 0));
}

#[test]
fn a_flipped_bit_does_not_decide_a_transaction() {
    let cluster = Cluster::start_many(1, |_| vec![NO_CACHE.into()]);
    write_accounts(&cluster, 0);
    flip_balance(&cluster.members[0].place, 50);
    let flipped = b64(balance(50).replace("=1000", "=9000"));
    let txn = json!({
        "compare": [{ "key": b64(account(50)), "target": "VALUE", "value": flipped }],
        "success": [{ "request_put": { "key": b64("withdrawal") } }],
    });
    assert_eq!(cluster.call(0, "/v3/kv/txn", &txn).1["message"], "etcdserver: corrupt cluster");
    assert_eq!(Http::connect(cluster.ports()[0]).get("withdrawal").expect("a response"), None);
}

#[test]
fn a_corrupt_member_serves_from_another_and_rejects_no_write() {
    for is_leader in [false, true] {
        let cluster = Cluster::start_with("http", |_| vec![NO_CACHE.into()]);
        write_accounts(&cluster, 0);
        let corrupt = (cluster.leader(&[0, 1, 2]) + usize::from(!is_leader)) % 3;
        let (member, others) = (&cluster.members[corrupt], [(corrupt + 1) % 3, (corrupt + 2) % 3]);
        let writers = Writers::with_long_timeout(others.map(|at| cluster.ports()[at]).into());
        writers.wait_for(10);
        writers.measure();
        flip_balance(&member.place, 50);
        assert_eq!(
            Http::connect(member.place.client).get(&account(50)).expect("a response"),
            Some(balance(50))
        );
        let output = &member.process.output;
        assert!(output.wait_for("found a corrupt checkpoint", 0) && output.wait_for(REPAIRED, 0));
        let local = json!({ "key": b64(account(50)), "serializable": true });
        assert_eq!(
            cluster.call(corrupt, "/v3/kv/range", &local).1["kvs"][0]["value"],
            b64(balance(50))
        );
        assert!(!output.text().contains("restarting"), "{}", output.text());
        writers.wait_for(10);
        assert_eq!(writers.measured().1, 0, "failed writes");
        writers.end(&cluster, &[0, 1, 2]);
        cluster.wait_equal();
    }
}

#[test]
fn a_watch_that_needs_a_corrupt_value_resumes_at_another_member() {
    let cluster = Cluster::start_with("http", |_| vec![NO_CACHE.into()]);
    write_accounts(&cluster, 0);
    let member = &cluster.members[0];
    flip_balance(&member.place, 50);
    let mut watch = ctl::command(&cluster.ports(), &["watch", "--prefix", "account/", "--rev=1"]);
    let watch = common::Process::spawn(&mut watch);
    assert!(watch.output.wait_for(&balance(ACCOUNTS - 1), 0), "{}", watch.output.text().len());
    let expected = (0..ACCOUNTS).map(|at| format!("PUT\n{}\n{}\n", account(at), balance(at)));
    // Standard error says why the watch has moved.
    let text = watch.output.text();
    let events = text.split_inclusive('\n').filter(|line| !line.starts_with("Warning: "));
    assert!(events.collect::<String>() == expected.collect::<String>());
    assert!(member.process.output.wait_for("found a corrupt checkpoint", 0));
}

#[test]
fn a_backup_that_finds_a_corrupt_value_starts_the_repair() {
    for format in [None, Some("--native")] {
        let cluster = Cluster::start_with("http", |_| vec![NO_CACHE.into()]);
        write_accounts(&cluster, 0);
        let member = &cluster.members[0];
        flip_balance(&member.place, 50);
        let mut save = ctl::command(&[member.place.client], &["snapshot", "save"]);
        save.args(format).arg(member.place.directory.path().join("backup"));
        ctl::output(&mut save).expect_err("a corrupt value");
        assert!(member.process.output.wait_for(REPAIRED, 0));
        ctl::output(&mut save).expect("an intact backup");
    }
}

/// The latest file of the checkpoint with this extension.
fn checkpoint_file(place: &ServerSetup, extension: &str) -> std::path::PathBuf {
    let entries = std::fs::read_dir(place.member().join("checkpoint")).expect("readable");
    let files = entries.map(|entry| entry.expect("an entry").path());
    files.filter(|path| path.extension().is_some_and(|it| it == extension)).max().expect("a file")
}

#[test]
fn a_member_that_has_lost_a_file_repairs_itself_while_it_is_needed_for_a_quorum() {
    for extension in ["values", "blocks"] {
        let mut cluster = Cluster::start_with("http", |_| vec![NO_CACHE.into()]);
        write_accounts(&cluster, 0);
        // Member 2 falls behind, member 0 goes down, and member 1 loses a file.
        cluster.members[2].process.signal(libc::SIGTERM);
        cluster.members[2].process.end();
        cluster.leader(&[0, 1]);
        Http::connect(cluster.ports()[1]).put("late", "1").expect("a response").expect("written");
        for at in [0, 1] {
            cluster.members[at].process.kill();
        }
        std::fs::remove_file(checkpoint_file(&cluster.members[1].place, extension))
            .expect("removed");
        for at in [1, 2] {
            cluster.restart(at);
        }
        cluster.wait_ready(1);
        let local = json!({ "key": b64(account(50)), "serializable": true });
        wait_until("member 1 has the value again", || {
            cluster.call(1, "/v3/kv/range", &local).1["kvs"][0]["value"] == b64(balance(50))
        });
        if extension == "values" {
            assert!(cluster.members[1].process.output.wait_for(REPAIRED, 0));
        }
        wait_until("the acknowledged write is served", || {
            cluster.call(2, "/v3/kv/range", &json!({ "key": b64("late") })).1["count"] == "1"
        });
    }
}

#[test]
fn a_member_with_a_corrupt_delta_fails_verification_and_copies_the_deltas_of_a_peer() {
    let mut cluster = Cluster::start();
    write_accounts(&cluster, 0);
    for number in 0..2 {
        let mut http = Http::connect(cluster.ports()[0]);
        http.put(&account(number), "closed").expect("a response").expect("written");
        cluster.wait_equal();
        // A backup starts an ordinary checkpoint, whereas a defragmentation writes no delta.
        for Member { place, .. } in &cluster.members {
            let mut save = ctl::command(&[place.client], &["snapshot", "save", "--native"]);
            ctl::output(save.arg(place.directory.path().join("backup"))).expect("a backup");
        }
    }
    let data = cluster.members[1].place.data();
    let inspect = |command| {
        let mut cored = Command::new(common::binary());
        let (status, text) = common::Process::spawn(cored.arg(command).arg(&data)).end();
        (status.code(), text)
    };
    let assert_intact_with_deltas = || {
        assert_eq!(inspect("verify").0, Some(0));
        let (_, text) = inspect("dump");
        // The kill can leave an older manifest, which is printed first.
        let deltas = text.lines().rfind(|line| line.ends_with(" deltas"));
        assert!(deltas.is_some_and(|line| !line.ends_with(" in 1 deltas")), "{text}");
    };
    cluster.members[1].process.kill();
    assert_intact_with_deltas();

    let delta = checkpoint_file(&cluster.members[1].place, "blocks");
    let mut bytes = std::fs::read(&delta).expect("readable");
    bytes[10] ^= 1;
    std::fs::write(&delta, bytes).expect("written");
    let (code, text) = inspect("verify");
    let finding = format!("{}: wrong checksum", delta.file_name().expect("a name").display());
    assert!(code == Some(19) && text.contains(&finding), "{text}");

    cluster.restart(1);
    assert!(cluster.members[1].process.output.wait_for("found a corrupt checkpoint", 0));
    cluster.wait_ready(1);
    cluster.wait_equal();
    cluster.members[1].process.kill();
    assert_intact_with_deltas();
}

/// The voters that are down may not know of the removal, and would then need this member.
#[test]
fn a_removed_member_that_repairs_itself_waits_for_half_of_the_voters() {
    let mut cluster = Cluster::start_many(4, |_| vec!["--cores=1".into()]);
    write_accounts(&cluster, 0);
    let id = cluster.id(3);
    cluster.members[3].process.kill();
    std::fs::write(checkpoint_file(&cluster.members[3].place, "blocks"), "").expect("written");
    let remove = json!({ "ID": id.to_string() });
    wait_until("it is removed", || {
        // The second status means that an earlier attempt has succeeded.
        matches!(cluster.call(0, "/v3/cluster/member/remove", &remove).0, 200 | 404)
    });
    wait_until("all know of it", || (0..3).all(|at| cluster.member_ids(at).len() == 3));
    cluster.members[1..3].iter_mut().for_each(|member| member.process.kill());

    cluster.restart(3);
    let output = &cluster.members[3].process.output;
    assert!(output.wait_for("exits once half of the voters confirm", 0), "{}", output.text());
    cluster.restart(1);
    let (status, log) = cluster.members[3].process.end();
    assert!(status.code() == Some(22) && log.contains("found a corrupt checkpoint"), "{log}");
}

#[test]
fn a_lost_member_is_replaced_by_one_command_that_can_be_repeated() {
    let mut cluster = Cluster::start();
    write_accounts(&cluster, 0);
    let ports = cluster.ports();
    let replace = |name| ctl::run(&ports[..2], &["member", "replace", name, "--yes"]);
    assert!(replace("m2").expect_err("it runs").contains("m2 is running"));
    assert!(replace("m7").expect_err("unknown").contains("no member is named m7"));
    cluster.members[2].process.kill();
    std::fs::remove_dir_all(cluster.members[2].place.data()).expect("removed");
    cluster.leader(&[0, 1]);
    let bad_url = ctl::run(&ports[..2], &["member", "replace", "m2", "--peer-urls=10.0.0.9:2380"]);
    assert!(!bad_url.expect_err("no scheme").contains("Removed"));
    let unconfirmed = ctl::run(&ports[..2], &["member", "replace", "m2"]).expect_err("it asks");
    assert!(
        unconfirmed.contains("not heard by m") && unconfirmed.contains("nothing was changed"),
        "{unconfirmed}"
    );
    let text = replace("m2").expect("replaced");
    assert!(text.starts_with("Removed m2") && text.contains("ETCD_NAME=\"m2\""), "{text}");
    let members = cluster.member_ids(0);
    assert!(replace("m2").expect("nothing to do").starts_with("Added m2"));
    assert_eq!(cluster.member_ids(0), members);
    cluster.restart_with(2, |command| _ = command.arg("--initial-cluster-state=existing"));
    cluster.wait_ready(2);
    cluster.wait_equal();
    wait_until("its name is known", || {
        ctl::run(&ports[..1], &["member", "list"]).is_ok_and(|it| it.contains("m2"))
    });
    assert!(replace("m2").expect_err("done").contains("m2 is running"));
}

#[test]
fn a_replaced_member_returns_although_it_once_started_without_its_peers() {
    let mut cluster = Cluster::start();
    cluster.wait_for_latest_version();
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    std::fs::remove_dir_all(cluster.members[2].place.data()).expect("removed");
    cluster.restart(2);
    assert!(cluster.members[2].process.output.wait_for("read the logs", 0));
    cluster.members[2].process.kill();
    (0..2).for_each(|at| cluster.restart(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    ctl::run(&cluster.ports()[..2], &["member", "replace", "m2", "--yes"]).expect("replaced");
    cluster.restart(2);
    cluster.wait_ready(2);
}

#[test]
fn a_learner_stays_a_learner_when_replaced_and_is_no_part_of_a_majority() {
    let mut cluster = Cluster::start();
    let ports = cluster.ports();
    cluster.grow(0, true);
    cluster.members[3].process.kill();
    ctl::run(&ports, &["member", "replace", "m3", "--yes"]).expect("replaced");
    let (_, list) = cluster.call(0, "/v3/cluster/member/list", &json!({ "linearizable": true }));
    let members = list["members"].as_array().expect("members");
    assert_eq!(members.iter().filter(|it| it["isLearner"] == true).count(), 1, "{list}");

    std::fs::remove_dir_all(cluster.members[3].place.data()).expect("removed");
    cluster.restart(3);
    cluster.wait_ready(3);
    (1..3).for_each(|at| cluster.members[at].process.kill());
    // Each survivor reports its history only once it has noticed that the leader is gone.
    wait_until("a survivor is named", || {
        let text = ctl::run(&[ports[0], cluster.ports()[3]], &["--command-timeout=2s", "recover"]);
        let text = text.unwrap_or_default();
        assert!(!text.contains("A majority is running"), "{text}");
        text.contains("The best survivor is")
    });
}

#[test]
fn recover_names_the_best_survivor_and_asks_before_it_acts() {
    let mut cluster = Cluster::start_many(5, |_| Vec::new());
    let ports = cluster.ports();
    // With the default election timeout, a busy machine can cause an election at any time.
    wait_until("there is nothing to recover", || {
        ctl::run(&ports, &["recover"]).is_ok_and(|it| it.contains("nothing to recover"))
    });
    cluster.members[0].process.signal(libc::SIGTERM);
    cluster.members[0].process.end();
    cluster.leader(&[1, 2, 3, 4]);
    let revision = wait_for("a put succeeds", || {
        Http::connect(ports[1]).put("only", "at m1").expect("a response").ok()
    });
    cluster.wait_equal_among(&[1, 2, 3, 4]);
    (2..5).for_each(|at| cluster.members[at].process.kill());
    wait_until("there is no leader", || cluster.status(1)["coredHistoryEnd"].is_object());
    let text = ctl::run(&ports[1..2], &["recover"]).expect("advice");
    assert!(
        text.contains("The best survivor is m1")
            && text.contains(&format!("after revision {revision}")),
        "{text}"
    );
    ctl::wait_for_report(&ports[1..2], &["Only 1 of 5 members", "coredctl recover"]);

    // A survivor that has restarted without a leader reports its history too.
    cluster.restart(0);
    wait_until("both survivors are compared", || {
        let text = ctl::run(&ports[..2], &["recover"]).unwrap_or_default();
        assert!(!text.contains("The best survivor is m0"), "{text}");
        text.contains("m0 has no leader, and revision") && text.contains("The best survivor is m1")
    });
    let backup = cluster.members[1].place.data().with_extension("backup");
    let backup = backup.to_str().expect("UTF-8");
    ctl::run(&ports[..2], &["snapshot", "save", backup, "--allow-stale"]).expect("saved from m1");
    let status = ctl::run(&ports, &["snapshot", "status", backup, "-w", "json"]).expect("valid");
    assert!(status.contains(&format!("\"revision\":{revision},")), "{status}");
    cluster.members[0].process.kill();

    let [behind, best] = [0, 1].map(|at| cluster.members[at].place.data().display().to_string());
    let recover = |more: &[&str]| {
        ctl::output(ctl::command(&ports, &["recover"]).args(more).stdin(Stdio::null()))
    };
    assert!(recover(&[&behind, "--yes"]).expect_err("m1 runs").contains("m1 is still running"));
    cluster.members[1].process.kill();
    let text = recover(&[&behind, &best]).expect_err("not confirmed");
    assert!(
        text.contains("The best survivor is m1") && text.contains("nothing was changed"),
        "{text}"
    );
    assert!(text.contains("does not prove that they have exited"), "{text}");
    for bump_to in ["--bump-to=1000000", "--bump-to=2000000"] {
        let text = recover(&[&behind, &best, "--yes", bump_to]).expect("recovered");
        assert!(text.contains("m1 is now the only member"), "{text}");
    }
    cluster.restart(1);
    cluster.wait_ready(1);
    let raised = 2_000_000;
    assert_eq!(Http::connect(ports[1]).put("next", "x").expect("a response"), Ok(raised + 1));
    let read = |revision| {
        let range = json!({ "key": b64("only"), "revision": revision });
        cluster.call(1, "/v3/kv/range", &range).1
    };
    assert_eq!(read(raised)["kvs"][0]["value"], b64("at m1"));
    assert!(read(revision + 1).to_string().contains("has been compacted"));

    // The old majority comes back after all.
    (2..5).for_each(|at| cluster.restart(at));
    (2..5).for_each(|at| cluster.wait_ready(at));
    ctl::wait_for_report(
        &ports[1..],
        &["two clusters", "m1 against m2, m3, m4", "Decide which data to keep"],
    );
}

#[test]
fn recover_does_not_prefer_an_empty_cluster_that_was_founded_with_the_same_flags() {
    let mut cluster = Cluster::start();
    let ports = cluster.ports();
    Http::connect(ports[0]).put("only", "at m0").expect("a response").expect("written");
    cluster.wait_equal_among(&[0, 1, 2]);
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    for at in [1, 2] {
        std::fs::remove_dir_all(cluster.members[at].place.data()).expect("removed");
        cluster.restart(at);
    }
    (1..3).for_each(|at| cluster.wait_ready(at));
    Http::connect(ports[1]).put("other", "history").expect("a response").expect("written");
    (1..3).for_each(|at| cluster.members[at].process.kill());
    let [old, new] = [0, 1].map(|at| cluster.members[at].place.data().display().to_string());
    let error = ctl::run(&ports, &["recover", "--yes", &old, &new]).expect_err("it names none");
    assert!(error.contains("different incarnation IDs"), "{error}");
}

#[test]
fn a_recovery_by_root_keeps_the_leases_and_the_owner_of_the_files() {
    const USER: u32 = 4321;
    let mut server = Server::start();
    assert_eq!(server.call("/v3/lease/grant", &json!({ "ID": 7, "TTL": 1000 })).0, 200);
    let put = json!({ "key": b64("leased"), "value": b64("x"), "lease": 7 });
    assert_eq!(server.call("/v3/kv/put", &put).0, 200);
    server.process.kill();
    let data = server.place.data().display().to_string();
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        let changed = Command::new("chown").args(["-R", &USER.to_string(), &data]).status();
        assert!(changed.expect("chown").success());
    }
    ctl::run(&[server.port()], &["recover", &data, "--yes", "--bump-to=1000"]).expect("recovered");
    if is_root {
        let others = Command::new("find").args([&data, "!", "-uid", &USER.to_string()]).output();
        assert_eq!(String::from_utf8_lossy(&others.expect("find").stdout), "");
    }
    server.restart();
    assert_eq!(server.get("leased").as_deref(), Some("x"));
    assert_eq!(server.call("/v3/lease/revoke", &json!({ "ID": 7 })).0, 200);
    server.crash();
    assert_eq!(server.get("leased"), None);
    assert_eq!(server.put("next", "x"), 1002);
}
