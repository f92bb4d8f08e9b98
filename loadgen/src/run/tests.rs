//! End-to-end runs against the fake server, with and without faults.

use super::*;
use crate::args::Args;
use crate::fake::{Fake, Faults};
use crate::page::page;
use crate::readback::{ReadBackPlan, read_back};
use crate::report::Report;
use crate::server::Server;
use crate::sweep::Sweep;
use crate::tag::TAG_BYTES;
use crate::verify::Verdict;
use crate::worker::Pacing;
use crate::workload::Tag;
use clap::Parser;
use cored_net::testing::wait::{TIMEOUT, wait_for};

struct Run {
    server: Server,
    job: Job,
    measured: Measurements,
    verdict: Option<Verdict>,
    reports: usize,
}

impl Run {
    fn report(&self) -> Report<'_> {
        Report {
            server: &self.server,
            job: &self.job,
            measured: &self.measured,
            verdict: self.verdict.as_ref(),
            sweep: None,
            command: "cored-loadgen </script>",
        }
    }
}

/// Runs a command line against a server with `faults`.
fn drive(faults: Faults, line: &str) -> Run {
    drive_on(&Fake::start(faults), line)
}

/// Runs a command line after a fill of `keys` keys.
fn drive_filled(keys: u64, line: &str) -> Run {
    let server = Fake::start(Faults::default());
    drive_on(&server, &format!("fill --keys {keys} --keep"));
    drive_on(&server, &format!("{line} --keep"))
}

fn drive_on(server: &Fake, line: &str) -> Run {
    let endpoint = server.address.to_string();
    let words = ["cored-loadgen", "--endpoints", &endpoint].into_iter().chain(line.split(' '));
    let mut args = Args::parse_from(words);
    if !line.contains("--patience") {
        args.patience = TIMEOUT;
    }
    let job = args.job(&args.client().unwrap()).unwrap();
    let mut reports = 0;
    let measured = run(&job, &mut |_| {
        reports += 1;
        Ok(())
    })
    .unwrap();
    let verdict = args.verify.then(|| check(&job, &measured));
    Run { server: Server::without_members(), job, measured, verdict, reports }
}

/// Repeats a run that is limited by time, until one gets as far as the test needs.
fn drive_until(faults: Faults, line: &str, is_complete: impl Fn(&Run) -> bool) -> Run {
    wait_for("a run is complete", || Some(drive(faults, line)).filter(&is_complete))
}

fn check(job: &Job, measured: &Measurements) -> Verdict {
    let settings = &job.plan.settings;
    let plan = ReadBackPlan {
        target: &job.plan.target,
        names: &settings.names,
        value_len_bytes: settings.value_len_bytes,
        tagged: settings.tag == Tag::Number && settings.value_len_bytes >= TAG_BYTES,
        timeout: Duration::ZERO,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, read_back(plan, &measured.outcome.acknowledged)).unwrap()
}

#[test]
fn a_correct_server_passes_every_workload() {
    for (line, count) in [
        ("put --requests 500 --clients 20 --conns 4 --threads 2 --keys 50 --verify", 500),
        ("txn-cas --requests 300 --clients 5 --keys 3 --verify", 300),
        ("delete --requests 100 --clients 5 --keys 100 --key-space sequential --verify", 100),
        (
            "mix --mix put=40,range=20,txn-cas=20,delete=20 --requests 500 --clients 9 --keys 20 --verify",
            500,
        ),
        ("put --requests 300 --clients 2 --sources 127.0.0.1,127.0.0.2 --call-timeout 0s", 300),
        ("range --requests 50 --range-keys 10 --keys 100", 50),
        ("put --cheap --requests 1000 --clients 300 --conns 3 --threads 2 --val-size 4000", 1000),
        ("range --cheap --requests 200 --clients 7 --conns 2", 200),
        ("mix --mix put=50,delete=50 --key-space queue --cheap --requests 200 --clients 7", 200),
        ("lease-keepalive --requests 200 --clients 7 --conns 2", 200),
        ("put --requests 100 --rate 2000 --clients 3 --arrivals poisson --verify", 100),
    ] {
        let run = drive_filled(100, line);
        let total = run.measured.record.total();
        assert_eq!((total.ok, total.failed), (count, 0), "{line}");
        assert_eq!(total.response.len(), count, "{line}");
        assert_eq!(run.report().exit_code(), 0, "{line}: {}", run.report().table());
        assert!(run.reports > 0, "{line}");
    }
}

#[test]
fn a_fill_writes_all_keys_and_reads_all_back() {
    let run = drive(Faults::default(), "fill --keys 2345 --fill-txn 100 --clients 4 --verify");
    assert_eq!(run.measured.record.total().ok, 24);
    assert_eq!(run.verdict.as_ref().map(|verdict| verdict.keys), Some(2345));
    assert_eq!(run.report().exit_code(), 0);
    assert_eq!(run.report().json()["kinds"]["fill"]["keys"], 2345);
    assert_eq!(row(&run, "fill: keys")[0], "2345");
}

/// The cells of the table's row with this title.
fn row(run: &Run, title: &str) -> Vec<String> {
    let table = run.report().table();
    let cells = table.lines().find_map(|line| line.strip_prefix(title)?.strip_prefix(' '));
    cells.expect(&table).split_whitespace().map(str::to_owned).collect()
}

#[test]
fn figures_from_too_few_samples_are_omitted() {
    let run = drive(Faults::default(), "put --requests 99");
    let is_known: Vec<bool> = row(&run, "put")[3..].iter().map(|cell| cell != "-").collect();
    assert_eq!(is_known, [true, true, false, false, true]);
    let json = run.report().json();
    let latencies = &json["kinds"]["put"]["response_ms"];
    assert!(latencies["p90"].is_number() && latencies["p99"].is_null(), "{latencies}");
    assert!(json["cpu"]["server_us_per_op"].is_null(), "no server was named");
}

#[test]
fn a_run_whose_requests_did_nothing_is_invalid() {
    for (line, reason) in [
        ("range --requests 50 --keys 100 --key-space sequential", "40 of 50 range requests"),
        ("delete --requests 50 --keys 10", "delete requests found no key"),
        ("delete --requests 50 --keys 10 --cheap", "40 of 50 delete requests"),
        ("mix --mix put=10,range=90 --requests 50", "range requests found no key"),
        ("txn-cas --requests 10 --keys 10 --key-space sequential", "all 10 compares failed"),
        ("put --duration 0s --warmup 0s --verify", "nothing was verified"),
        ("watch --duration 0s --warmup 0s --watchers 1", "no request succeeded"),
    ] {
        let run = drive_filled(10, line);
        let table = run.report().table();
        assert!(table.contains(reason) && !table.contains("0 lost"), "{line}: {table}");
        assert_eq!(run.report().exit_code(), 3, "{line}");
    }
}

#[test]
fn verification_claims_only_what_it_has_compared() {
    let all_rejected = Faults { reject_puts: 1, ..Faults::default() };
    let json = drive(all_rejected, "put --requests 5 --verify").report().json();
    assert_eq!(json["verify"]["keys"], 0);
    assert_eq!(json["verify"]["good"], false);
    assert!(json["kinds"]["put"]["response_ms"]["max"].is_null());
    assert!(json["cpu"]["own_us_per_op"].is_null());
    let table = drive(Faults::default(), "put --requests 5 --val-size 8 --verify").report().table();
    assert!(table.contains("values not compared") && !table.contains("0 wrong"), "{table}");
}

#[test]
fn a_lost_acknowledged_write_is_detected() {
    let faults = Faults { lose_puts: 100, ..Faults::default() };
    let line = "put --requests 500 --clients 4 --keys 100000 --key-space sequential --verify";
    let run = drive(faults, line);
    let verdict = run.verdict.as_ref().unwrap();
    assert_eq!((verdict.keys, verdict.lost, verdict.wrong), (500, 5, 0));
    assert_eq!(verdict.examples.len(), 5);
    assert_eq!(run.report().exit_code(), 4);
}

#[test]
fn errors_are_counted_by_their_text() {
    let faults = Faults { reject_puts: 50, ..Faults::default() };
    let run = drive(faults, "put --requests 500 --clients 4 --verify");
    let total = run.measured.record.total();
    assert_eq!((total.ok, total.failed), (490, 10));
    let text = "etcdserver: too many requests (code 8)";
    assert_eq!(run.measured.record.errors.get(text), Some(&10));
    assert!(run.verdict.as_ref().unwrap().is_good());
    assert_eq!(run.report().exit_code(), 3);
    assert!(run.report().table().contains(text));
}

#[test]
fn a_stalled_request_times_out_and_is_reported() {
    let faults = Faults { stall_puts: 20, ..Faults::default() };
    let line = "put --duration 300ms --warmup 0s --patience 200ms --clients 2 --verify --keys 5";
    let run = drive_until(faults, line, |run| run.measured.record.total().ok >= 20);
    // One or both clients end up stalled, depending on whether the other one sends 19 more puts in
    // time.
    assert!((1..=2).contains(&run.measured.outcome.pending));
    // The removal of the keys warns of these.
    let pending = run.job.plan.invocation.pending_calls.load(Ordering::Relaxed);
    assert_eq!(pending, run.measured.outcome.pending);
    assert!(run.verdict.as_ref().unwrap().is_good(), "{:?}", run.verdict);
    assert_eq!(run.report().exit_code(), 3);
}

#[test]
fn an_open_loop_counts_what_it_could_not_send() {
    let faults = Faults { stall_puts: 10, ..Faults::default() };
    let line = "put --rate 1000 --duration 300ms --warmup 0s --patience 100ms --clients 1";
    let has_stalled =
        |run: &Run| run.measured.record.total().ok >= 9 && run.measured.outcome.pending > 0;
    let run = drive_until(faults, line, has_stalled);
    let total = run.measured.record.total();
    assert_eq!((total.ok, run.measured.outcome.pending), (9, 1));
    assert_eq!(total.ok + 1 + run.measured.outcome.unsent, 300);
    assert_eq!(total.response.len(), 9 + run.measured.outcome.unsent);
    assert!(total.response.value_at_quantile(0.5) > 100_000_000, "waiting time was not counted");
}

#[test]
fn a_rate_that_is_not_reached_is_an_error() {
    let run =
        drive(Faults::default(), "put --rate 1000000 --duration 300ms --warmup 0s --clients 1");
    assert_eq!(run.report().exit_code(), 3);
    assert!(run.report().table().contains("the rate was not reached with 1 clients"));
}

#[test]
fn watchers_see_every_write_once() {
    for line in [
        "watch --requests 200 --watchers 20 --streams 4",
        "watch --requests 200 --watchers 20 --streams 4 --threads 2 --conns 3 --keys 10 --clients 5",
        "watch --requests 100 --rate 2000 --clients 5 --watchers 3 --streams 10",
    ] {
        let run = drive(Faults::default(), line);
        let tally = run.measured.tally.unwrap();
        let [puts, events] = &run.measured.record.kinds[..] else { panic!("{line}") };
        assert_eq!(tally.events, puts.ok * tally.watchers, "{line}");
        assert_eq!(events.ok, tally.events, "{line}");
        assert_eq!((tally.missed, tally.out_of_order), (0, 0), "{line}");
        assert_eq!(run.report().exit_code(), 0, "{line}");
    }
}

#[test]
fn missed_and_duplicate_events_are_detected() {
    let line = "watch --requests 150 --watchers 5 --streams 2 --patience 200ms";
    // Events that are late count as missed too.
    let run = drive_until(Faults { drop_events: 50, ..Faults::default() }, line, |run| {
        run.measured.record.kinds[0].ok == 150 && run.measured.tally.unwrap().missed <= 3
    });
    assert_eq!(run.measured.tally.map(|tally| tally.missed), Some(3));
    assert_eq!(run.report().exit_code(), 4);
    // The last duplicate is not the last event, which would end the run.
    let line = "watch --requests 160 --watchers 5 --streams 2";
    let run = drive(Faults { duplicate_events: 50, ..Faults::default() }, line);
    assert_eq!(run.measured.tally.map(|tally| tally.out_of_order), Some(3));
    assert_eq!(run.report().exit_code(), 4);
}

#[test]
fn the_cheap_mode_counts_rejected_calls_as_failed() {
    let faults = Faults { reject_puts: 50, ..Faults::default() };
    let total = drive(faults, "put --cheap --requests 500 --clients 20").measured.record.total();
    assert_eq!((total.ok, total.failed), (490, 10));
}

#[test]
fn the_load_fails_to_start_without_a_server() {
    let address = Fake::start(Faults::default()).address.to_string();
    let args = Args::parse_from(["cored-loadgen", "--endpoints", &address, "put"]);
    let result = run(&args.job(&args.client().unwrap()).unwrap(), &mut |_| Ok(()));
    assert!(matches!(result, Err(RunError::Begin(CallError::Connect { .. }))), "{result:?}");
}

#[test]
fn the_json_contains_the_fields_that_scripts_use() {
    let run = drive(Faults::default(), "put --requests 100 --clients 4 --verify");
    let json = run.report().json();
    assert_eq!(json["kinds"]["put"]["ok"], 100);
    assert_eq!(json["verify"]["good"], true);
    for path in
        ["/kinds/put/per_s", "/kinds/put/response_ms/p99", "/cpu/own_us_per_op", "/window_s"]
    {
        assert!(json.pointer(path).is_some_and(serde_json::Value::is_number), "{path}: {json:#}");
    }
}

#[test]
fn the_html_page_embeds_the_json_result() {
    let faults = Faults { reject_puts: 50, ..Faults::default() };
    let run = drive(faults, "put --requests 500 --rate 5000 --clients 4");
    let (report, summary) = (run.report(), run.report().table());
    let page = page(&report, None, &summary);
    let (_, data) = page.split_once(r#"id="data">"#).unwrap();
    let (data, _) = data.split_once("</script>").unwrap();
    let read = |text: &str| -> serde_json::Value { serde_json::from_str(text).unwrap() };
    let data = read(data);
    // Parse both sides, since a round trip can change a float's last digit.
    assert_eq!(data["result"], read(&report.json().to_string()));
    let sum = |name: &str| -> u64 {
        let points = data["result"]["history"]["points"].as_array().unwrap();
        points.iter().map(|point| point[name].as_u64().unwrap()).sum()
    };
    assert_eq!((sum("ok"), sum("failed")), (490, 10));
    assert!(page.contains(&summary));
    for outside in ["src=", "href=", "http://", "https://", "@import", "url("] {
        assert!(!page.contains(outside), "{outside}");
    }
}

/// Runs the first step of a sweep. Returns whether its rate has held, and the sweep.
fn first_step(faults: Faults, line: &str) -> (Option<bool>, Sweep) {
    let run = drive(faults, &format!("{line} --warmup 0s"));
    let Pacing::Open { rate_per_s, .. } = run.job.plan.pacing else { panic!("{line}") };
    let mut sweep = Sweep::new(Duration::from_secs(1), Some(rate_per_s), None);
    let step = sweep.add(rate_per_s as u64, &run.job, &run.measured, run.report().has_failures());
    (step.map(|step| step.holds), sweep)
}

/// The tests of [`Sweep`] cover the search between such rates.
#[test]
fn a_sweep_tells_a_rate_below_a_servers_limit_from_one_above() {
    let faults = Faults { puts_per_s: 1000, ..Faults::default() };
    let holds = |flags| first_step(faults, &format!("put {flags}")).0;
    wait_for("half the limit holds", || holds("--rate 500 --duration 2100ms").filter(|it| *it));
    // Every request is sent in time, but the server's queue grows to more than a second.
    assert_eq!(holds("--rate 3000 --duration 1s --clients 3000"), Some(false));
    // No request waits for a second, but most are never sent.
    let (holds, sweep) = first_step(faults, "put --rate 10000 --duration 200ms --clients 10");
    assert_eq!(holds, Some(false));
    assert_eq!(sweep.json()["runs"][0]["fault"], "the rate was not reached");
}

#[test]
fn a_sweep_fails_without_enough_samples() {
    for (line, reason) in [
        ("put --rate 30 --duration 300ms", "too few samples"),
        // There are thousands of events, but only of nine writes.
        ("watch --rate 30 --duration 300ms --watchers 500", "too few samples"),
        ("range --rate 2000 --requests 1000", "found no key"),
    ] {
        let (holds, sweep) = first_step(Faults::default(), line);
        assert_eq!((holds, sweep.next_rate(), sweep.result()), (None, None, None), "{line}");
        assert!(sweep.conclusion().contains(reason), "{line}: {}", sweep.conclusion());
    }
}

#[test]
fn watchers_expect_no_event_for_a_failed_compare() {
    let line = "watch --mix txn-cas=100 --prev-kv --requests 200 --clients 5 --keys 2 --watchers 3";
    let run = drive(Faults::default(), line);
    let writes = &run.measured.record.kinds[0];
    assert!(writes.rejected > 0);
    assert_eq!(run.measured.tally.unwrap().events, 3 * (writes.ok - writes.rejected));
    assert_eq!(run.report().exit_code(), 0, "{}", run.report().table());
}

/// A cluster of 600 nodes, so that each list has several pages.
const CLUSTER: &str = "k8s-cluster --keys 6000 --val-size 64 --watchers 2 --rate 550 \
                       --warmup 0s --duration 1s --compact-interval 400ms";

#[test]
fn a_kubernetes_cluster_sends_every_kind_of_request() {
    // On a busy machine, some requests are due but not sent.
    let has_every_kind = |run: &Run| run.measured.record.kinds.iter().all(|kind| kind.ok > 0);
    let run = drive_until(Faults::default(), CLUSTER, has_every_kind);
    let (record, table) = (&run.measured.record, run.report().table());
    let [leases, pods, pages, _compactions, _] = &record.kinds[..] else { panic!("{table}") };
    assert!((559..=562).contains(&(leases.ok + pods.ok + pages.ok + run.measured.outcome.unsent)));
    assert!(pages.keys >= 300 * pages.ok && pages.keys <= 500 * pages.ok);
    assert_eq!((record.total().failed, record.total().rejected), (0, 0), "{table}");
    let tally = run.measured.tally.unwrap();
    assert_eq!((tally.watchers, tally.events), (6, 2 * (leases.ok + pods.ok)));
    assert!(tally.is_good());
}

#[test]
fn a_kubernetes_cluster_detects_a_missed_event() {
    let faults = Faults { drop_events: 3, ..Faults::default() };
    let line = format!("{CLUSTER} --patience 500ms");
    let run = drive_until(faults, &line, |run| run.measured.record.kinds[0].ok >= 10);
    assert_eq!(run.report().exit_code(), 4);
}
