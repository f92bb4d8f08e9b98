//! Store size, the quota and automatic compaction. Covers which requests a full store rejects, and
//! recovering without a restart or defragmentation (delete, compact, disarm the alarm).

use crate::common;
use crate::common::Server;
use crate::common::http::b64;
use serde_json::{Value, json};

const QUOTA_BYTES: &str = "2000000";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn limited() -> Server {
    Server::start_with(|command| {
        command.args(["--quota-backend-bytes", QUOTA_BYTES]);
    })
}

/// Writes 100 KB values until one is rejected. Returns how many were accepted.
fn fill(server: &Server) -> usize {
    let value = b64("v".repeat(100_000));
    for n in 0..100 {
        let put = json!({"key": b64(format!("fill{n:03}")), "value": value});
        let (status, response) = server.call("/v3/kv/put", &put);
        if status != 200 {
            assert_eq!((status, &response), (429, &json!({"code": 8, "message": NO_SPACE})));
            return n;
        }
    }
    panic!("10 MB fit into {QUOTA_BYTES} bytes");
}

fn status(server: &Server) -> Value {
    let (status, response) = server.call("/v3/maintenance/status", &json!({}));
    assert_eq!(status, 200, "{response}");
    response
}

fn number(response: &Value, field: &str) -> i64 {
    response[field].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn alarms(server: &Server, action: &str) -> Value {
    let member = status(server)["header"]["member_id"].clone();
    let request = match action {
        "GET" => json!({}),
        _ => json!({"action": action, "memberID": member, "alarm": "NOSPACE"}),
    };
    let (status, response) = server.call("/v3/maintenance/alarm", &request);
    assert_eq!(status, 200, "{response}");
    response["alarms"].clone()
}

fn page(server: &Server, path: &str) -> (u16, String) {
    let response = server.http().request("GET", path, b"").expect("a response");
    (response.status, response.text())
}

fn put(server: &Server, key: &str) -> u16 {
    server.call("/v3/kv/put", &json!({"key": b64(key), "value": b64("1")})).0
}

#[test]
fn db_size_is_never_below_db_size_in_use() {
    let server = Server::start();
    let assert_share = |when: &str| {
        let status = status(&server);
        let (size, in_use) = (number(&status, "dbSize"), number(&status, "dbSizeInUse"));
        assert!(0 < in_use && in_use <= size, "{when}: {in_use} of {size} bytes in use");
    };
    let defragment = || assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    assert_share("empty");
    let long = "k".repeat(1000);
    for n in 0..50 {
        server.put(&format!("{long}{n}"), "");
    }
    assert_share("in memory");
    defragment();
    assert_share("in a checkpoint");
    let all = json!({"key": b64("k"), "range_end": b64("l")});
    assert_eq!(server.call("/v3/kv/deleterange", &all).0, 200);
    defragment();
    assert_share("deleted, with its history");
}

/// OpenShift keeps defragmenting a member while 45 % of `dbSize` are reported as unused, so
/// defragmentation must bring that share down.
#[test]
fn only_garbage_counts_as_unused_and_defragmentation_removes_it() {
    let server = Server::start();
    let call = |path: &str, body: Value| {
        let (status, response) = server.call(path, &body);
        assert_eq!(status, 200, "{response}");
        response
    };
    let sizes = || {
        let status = status(&server);
        (number(&status, "dbSize"), number(&status, "dbSizeInUse"))
    };
    let defragment = || {
        call("/v3/maintenance/defragment", json!({}));
        let (size, in_use) = sizes();
        assert!(size > 0 && in_use == size, "{in_use} of {size} bytes in use");
        size
    };
    defragment();
    for value in ["", "small", &"large".repeat(200)] {
        let mut revision = Value::Null;
        for n in 0..40 {
            let put = |k| json!({"request_put": {"key": b64(format!("{}/{k}", n % 10)), "value": b64(value)}});
            let txn = json!({"success": (0..100).map(put).collect::<Vec<_>>()});
            revision = call("/v3/kv/txn", txn)["header"]["revision"].clone();
        }
        let with_history = defragment();
        call("/v3/kv/compaction", json!({"revision": revision, "physical": true}));
        let (size, in_use) = sizes();
        assert!(size == with_history && in_use < size * 6 / 10, "{in_use} of {size} bytes in use");
        assert!(defragment() < with_history * 6 / 10);
    }
}

#[test]
fn a_full_store_rejects_growth_until_it_is_emptied_and_the_alarm_disarmed() {
    let mut server = limited();
    server.put("small", "1");
    let accepted = fill(&server);
    assert!((10..20).contains(&accepted), "{accepted} values of 100 KB");
    let member = status(&server)["header"]["member_id"].clone();
    let raised = json!([{"memberID": member, "alarm": "NOSPACE"}]);
    assert_eq!(alarms(&server, "GET"), raised);

    let rejected = [
        ("/v3/kv/put", json!({"key": b64("small")})),
        ("/v3/kv/txn", json!({"success": [{"request_put": {"key": b64("small")}}]})),
        ("/v3/lease/grant", json!({"TTL": "10"})),
    ];
    for (path, body) in &rejected {
        let response = server.call(path, body);
        assert_eq!(response, (429, json!({"code": 8, "message": NO_SPACE})), "{path}");
    }
    assert_eq!(server.get("small").as_deref(), Some("1"), "reads still work");
    let health = page(&server, "/health");
    assert_eq!(health, (503, "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n".to_owned()));
    assert_eq!(page(&server, "/health?exclude=NOSPACE").0, 200);
    assert_eq!(page(&server, "/readyz").0, 200);

    // The alarm is in the WAL, so it survives even this restart with the default quota.
    server.crash();
    assert_eq!(alarms(&server, "GET"), raised);
    assert_eq!(put(&server, "small"), 429);
    server.process.kill();
    let mut command = server.place.command();
    command.args(["--quota-backend-bytes", QUOTA_BYTES]);
    server.process = common::Process::spawn(&mut command);
    assert!(server.process.output.wait_for(common::READY, 0));

    let full = number(&status(&server), "dbSizeInUse");
    let delete = json!({"key": b64("fill"), "range_end": b64("film")});
    let (code, response) = server.call("/v3/kv/deleterange", &delete);
    assert_eq!((code, number(&response, "deleted")), (200, accepted as i64), "deletes still work");
    let revision = &response["header"]["revision"];
    let compact = json!({"revision": revision, "physical": true});
    assert_eq!(server.call("/v3/kv/compaction", &compact).0, 200, "compaction still works");
    let now = status(&server);
    let emptied = number(&now, "dbSizeInUse");
    assert!(emptied < full / 10, "{full} bytes before, {emptied} after");
    assert_eq!(now["dbSizeQuota"], QUOTA_BYTES);
    assert_eq!(put(&server, "small"), 429, "the alarm is still raised");
    assert_eq!(alarms(&server, "DEACTIVATE"), raised);
    assert_eq!(put(&server, "small"), 200);
    assert_eq!(page(&server, "/health").0, 200);
    assert_eq!(fill(&server), accepted, "as much fits as before");
}

#[test]
fn without_space_the_alarm_is_raised_again_by_the_next_request() {
    let server = limited();
    let accepted = fill(&server);
    assert_ne!(alarms(&server, "DEACTIVATE"), Value::Null);
    assert_eq!(alarms(&server, "GET"), Value::Null);
    assert_eq!(put(&server, "small"), 200, "a write that fits is accepted");
    assert_eq!(fill(&server), 0, "one more value of 100 KB is not");
    assert_ne!(alarms(&server, "GET"), Value::Null);
    assert_eq!(put(&server, "small"), 429);
    assert!(accepted > 0);
}

#[test]
fn history_is_compacted_automatically() {
    let server = Server::start_with(|command| {
        command.args(["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1s"]);
    });
    for value in ["1", "2", "3"] {
        server.put("a", value);
    }
    let logged = |line: &str| server.process.output.wait_for(line, 0);
    assert!(logged("starting auto periodic compaction"));
    let completed =
        r#""msg":"completed auto periodic compaction","revision":4,"compact-period":"1s""#;
    assert!(logged(completed), "{}", server.process.output.text());
    let old = json!({"key": b64("a"), "revision": "3"});
    let (status, response) = server.call("/v3/kv/range", &old);
    assert_eq!((status, response["code"].as_i64()), (400, Some(11)));
    assert_eq!(server.get("a").as_deref(), Some("3"));
}

/// The thread that fills the cache is still reading the old files then.
#[test]
fn a_defragmentation_right_after_a_restart_frees_the_space() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start();
    let value = "v".repeat(1_000_000);
    for n in 0..40 {
        server.put_large(&format!("key{n}"), &value);
    }
    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    server.crash();
    let call = |path: &str, body: Value| assert_eq!(server.call(path, &body).0, 200, "{path}");
    call("/v3/kv/deleterange", json!({ "key": b64("key"), "range_end": b64("kez") }));
    call("/v3/kv/compaction", json!({ "revision": server.put("last", "") }));
    call("/v3/maintenance/defragment", json!({}));
    assert_eq!(segment_bytes(&server), 0);
}

fn segment_bytes(server: &Server) -> i64 {
    let files = std::fs::read_dir(server.place.member().join("checkpoint")).expect("readable");
    let files = files.flatten().filter(|it| it.path().extension().is_some_and(|it| it == "values"));
    files.map(|it| it.metadata().expect("a file").len() as i64).sum()
}

#[test]
fn db_size_includes_the_garbage_in_segments_until_it_is_defragmented() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start();
    let call = |path: &str, body: Value| assert_eq!(server.call(path, &body).0, 200, "{path}");
    let value = "v".repeat(10_000);
    for n in 0..100 {
        server.put(&format!("key{n}"), &value);
    }
    call("/v3/maintenance/defragment", json!({}));
    // Ordinary cleaning tolerates this much garbage.
    let revision = (0..20).map(|n| server.put(&format!("key{n}"), "")).max();
    call("/v3/kv/compaction", json!({ "revision": revision }));
    let backup = server.place.directory.path().join("backup");
    let mut save = common::ctl::command(&[server.place.client], &["snapshot", "save"]);
    common::ctl::output(save.arg(backup)).expect("a backup, and so a checkpoint");
    assert!(number(&status(&server), "dbSize") > 1_000_000);
    call("/v3/maintenance/defragment", json!({}));
    assert!(number(&status(&server), "dbSize") < 850_000 && segment_bytes(&server) < 850_000);
}
