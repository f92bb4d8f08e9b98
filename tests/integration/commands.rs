//! The everyday commands that etcd lacks.

use crate::common::{Server, ctl};

fn run(server: &Server, line: &str) -> Result<String, String> {
    let endpoint = format!("--endpoints=127.0.0.1:{}", server.port());
    ctl::output(ctl::without_timeouts().arg(endpoint).args(line.split(' ')))
}

fn ok(server: &Server, line: &str) -> String {
    run(server, line).expect(line)
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn a_ttl_grants_a_lease_whose_id_works_everywhere() {
    let server = Server::start();
    let raw = |verb, path: &str| {
        server.http().request(verb, &format!("/v3/kv/raw/{path}"), b"").expect("a response")
    };
    for query in ["ttl=0", "ttl=-1", "ttl=", "ttl=%zz", "tll=5", "ttl=5&lease=1", "revision=1"] {
        assert_eq!(raw("PUT", &format!("a?{query}")).status, 400, "{query}");
    }
    assert_eq!(raw("DELETE", "a?prefix=true").status, 400);
    assert_eq!(raw("GET", "a?wait=true").status, 400);
    assert_eq!(raw("PUT", "?ttl=600").status, 400);
    run(&server, "put a --ignore-value --ttl 10m").expect_err("the key does not exist");
    assert_has(&ok(&server, "lease list"), &["found 0 leases"]);

    ok(&server, "put a 1 --ttl 10m");
    for response in [raw("GET", "a"), raw("PUT", "b?ttl=600")] {
        let id = response.header("kv-lease");
        assert_eq!(raw("PUT", &format!("other?lease={id}")).status, 204);
        assert_has(&ok(&server, &format!("lease timetolive {id} --keys")), &["TTL(600s)", "other"]);
    }
}
