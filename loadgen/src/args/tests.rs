//! Tests of the defaults, and of the combinations that are rejected.

use super::*;
use clap::ValueEnum;

fn read(line: &str) -> Result<Args, String> {
    let words = format!("cored-loadgen {line}");
    let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
    Args::read(&words).map_err(|error| error.to_string())
}

fn job(line: &str) -> Result<Job, String> {
    let args = read(line)?;
    args.job(&args.client()?)
}

#[test]
fn the_clap_definition_is_valid() {
    use clap::CommandFactory;
    Args::command().debug_assert();
}

#[test]
fn defaults_fit_the_workload() {
    let put = job("put").unwrap();
    assert_eq!((put.plan.clients, put.plan.conns, put.plan.threads), (1, 1, 1));
    assert_eq!(put.plan.duration, Some(Duration::from_secs(10)));
    assert_eq!(put.plan.warmup, Duration::from_secs(2));
    assert_eq!((put.plan.pacing, put.plan.settings.tag), (Pacing::Closed, Tag::None));

    let counted = job("range --requests 5 --clients 1000 --threads 64").unwrap();
    assert_eq!((counted.plan.duration, counted.plan.warmup), (None, Duration::ZERO));
    assert_eq!((counted.plan.conns, counted.plan.threads), (10, 10));

    let fill = job("fill --keys 7 --key-space uniform --verify").unwrap();
    assert_eq!((fill.plan.duration, fill.plan.settings.tag), (None, Tag::Number));
    assert_eq!(fill.plan.settings.picker.take_run(100), Some(0..7));

    let open = job("put --rate 1000 --arrivals poisson").unwrap();
    let expected = Pacing::Open { rate_per_s: 1000.0, arrivals: Arrivals::Poisson };
    assert_eq!(open.plan.pacing, expected);
    assert_eq!((open.plan.clients, open.plan.conns), (100, 10));
    assert_eq!(job("put --rate 1000 --clients 7").unwrap().plan.clients, 7);
}

#[test]
fn every_endpoint_is_reached_from_every_source() {
    let job = job("put --endpoints a:1,b:1 --sources 10.0.0.1,10.0.0.2").unwrap();
    let routes = [0, 1, 2, 3].map(|index| job.plan.target.route(index));
    let routes = routes.map(|(endpoint, source)| format!("{} {endpoint}", source.unwrap()));
    assert_eq!(routes, ["10.0.0.1 a:1", "10.0.0.1 b:1", "10.0.0.2 a:1", "10.0.0.2 b:1"]);
}

#[test]
fn leases_live_until_their_clients_renew_them() {
    let ttl_s = |line| job(line).unwrap().plan.lease_ttl_s;
    assert_eq!(ttl_s("lease-keepalive"), 60);
    assert_eq!(ttl_s("lease-keepalive --clients 1000 --rate 1000"), 60);
    assert_eq!(ttl_s("lease-keepalive --clients 1000 --rate 10"), 300);
    assert_eq!(ttl_s("mix --mix put=90,lease-keepalive=10 --clients 100 --rate 10"), 300);
}

#[test]
fn watchers_watch_exactly_what_is_written() {
    let one = job("watch --watchers 5 --keep --key-prefix=").unwrap();
    let plan = one.watch.as_ref().unwrap();
    assert_eq!((&plan.key[..], &plan.range_end[..]), (&b"00000000"[..], &b""[..]));
    assert_eq!((plan.streams, plan.conns), (5, 5));
    assert_eq!(one.names(), ["put", "event"]);
    let many = job("watch --keys 100 --keep --key-prefix w/ --key-size 8").unwrap();
    let plan = many.watch.unwrap();
    assert_eq!((&plan.key[..], &plan.range_end[..]), (&b"w/000000"[..], &b"w/000100"[..]));
}

#[test]
fn only_a_load_that_writes_and_keeps_nothing_has_a_prefix_of_its_own() {
    let own_prefix = |line| read(line).unwrap().own_prefix();
    assert!(own_prefix("put").unwrap().starts_with("cored-loadgen/"));
    assert!(own_prefix("put --key-prefix a/").unwrap().starts_with("a/"));
    assert_ne!(own_prefix("put"), own_prefix("put"));
    for line in ["put --keep", "range", "ycsb-c"] {
        assert_eq!(own_prefix(line), None, "{line}");
        assert_eq!(job(line).unwrap().plan.settings.names.name(7), b"cored-loadgen/00000007");
    }
    let sweep = read("put --sweep").unwrap();
    assert_eq!(sweep.step(10).own_prefix(), sweep.own_prefix());
}

#[test]
fn invalid_arguments_are_rejected() {
    for line in [
        "mix",
        "put --mix put=100",
        "mix --mix put=50",
        "put --rate 0",
        "put --rate nan",
        "put --clients 0",
        "put --duration 10",
        "put --duration -1s",
        "put --key-size 4",
        "put --key-space zipf:x",
        "range --keys 10 --range-keys 11",
        "range --verify",
        "fill --cheap",
        "put --cheap --rate 10",
        "put --cheap --user u:secret",
        "put --user u",
        "put --cheap --val-size 9000",
        "mix --mix range=100 --verify",
        "fill --rate 10",
        "watch --val-size 8",
        "watch --verify",
        "watch --mix range=100",
        "k8s-cluster --keys 10",
        "k8s-cluster --verify",
        "put --sweep --requests 5",
        "put --server-pid 4000000000",
        "get",
    ] {
        assert!(job(line).is_err(), "{line}");
    }
}

#[test]
fn every_preset_runs_and_its_flags_can_be_changed() {
    let presets = WorkloadName::value_variants().iter().filter(|name| name.preset().is_some());
    assert!(presets.clone().count() > 0);
    let prefix = "long/".repeat(20);
    for preset in presets {
        let name = preset.to_possible_value().unwrap();
        let result = job(&format!("{} --keys 777 --key-prefix {prefix}", name.get_name()));
        let job = result.unwrap_or_else(|error| panic!("{preset:?}: {error}"));
        assert_eq!(job.plan.settings.picker.count(), 777);
    }
    let changed = job("--rate 5 k8s-nodes --clients=9").unwrap();
    assert_eq!(changed.names(), ["txn-cas", "range"]);
    assert_eq!(changed.plan.clients, 9);
    let expected = Pacing::Open { rate_per_s: 5.0, arrivals: Arrivals::Even };
    assert_eq!(changed.plan.pacing, expected);
}

#[test]
fn the_rate_of_a_kubernetes_cluster_scales_with_its_objects() {
    let rate = |line| match job(line).unwrap().plan.pacing {
        Pacing::Open { rate_per_s, .. } => rate_per_s.round() as u64,
        Pacing::Closed => 0,
    };
    assert_eq!(rate("k8s-cluster"), 11_000);
    assert_eq!(rate("k8s-cluster --keys 10000"), 110);
}

#[test]
fn the_command_line_is_kept_without_passwords() {
    let shown = |line| read(line).unwrap().command;
    assert_eq!(
        shown("put --rate 5 --key-prefix a$b"),
        "cored-loadgen put --rate 5 --key-prefix 'a$b'"
    );
    assert_eq!(shown("put --auth-jwt-token secret"), "cored-loadgen put --auth-jwt-token ***");
    assert_eq!(shown("put --user u:secret"), "cored-loadgen put --user u:***");
    assert_eq!(
        shown("put --user=u --password=secret --password secret"),
        "cored-loadgen put --user=u --password=*** --password ***"
    );
}

#[test]
fn durations_require_a_unit() {
    assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
    assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1500)));
    assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
    for wrong in ["", "s", "5", "5x", "-1s", "1e99h", "infs", "9000h"] {
        assert!(parse_duration(wrong).is_err(), "{wrong}");
    }
}
