use std::cell::RefCell;
use std::sync::Arc;

use cored_metrics::progress::ProgressSample;
use cored_net::testing::wait::hold_fault;
use cored_proto::etcdserverpb as pb;
use prost::Message as _;

use super::*;
use crate::tests::double::{World, settings};
use crate::{Caller, Settings};

#[test]
fn the_first_key_is_found_in_a_truncated_request() {
    use pb::request_op::Request as Op;
    let long = vec![b'x'; 1000];
    let put = pb::PutRequest { key: "k".into(), value: long.clone().into(), ..Default::default() };
    let range = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    let compare = vec![pb::Compare { key: "c".into(), ..Default::default() }];
    let writes = pb::TxnRequest {
        compare: compare.clone(),
        success: op(Op::RequestPut(put.clone())),
        failure: Vec::new(),
    };
    let reads =
        pb::TxnRequest { success: op(Op::RequestRange(range.clone())), ..Default::default() };
    let compares = pb::TxnRequest { compare, ..Default::default() };
    let long = pb::PutRequest { key: long.into(), ..Default::default() };
    let rows = [
        (Method::Put, put.encode_to_vec(), "k", ""),
        (Method::Range, range.encode_to_vec(), "a", "b"),
        (Method::DeleteRange, range.encode_to_vec(), "a", "b"),
        (Method::Txn, writes.encode_to_vec(), "k", ""),
        (Method::Txn, reads.encode_to_vec(), "a", "b"),
        (Method::Txn, compares.encode_to_vec(), "c", ""),
    ];
    for (method, message, key, end) in &rows {
        let head = &message[..message.len().min(HEAD_BYTES)];
        let found = keys(*method, head).expect("a key");
        assert_eq!(found, (key.as_bytes(), end.as_bytes()), "{method:?}");
    }
    let long = long.encode_to_vec();
    let (key, _) = keys(Method::Put, &long[..HEAD_BYTES]).expect("a key");
    assert!(key.len() > 200 && key.iter().all(|byte| *byte == b'x'));
    // Arbitrary input must not cause a panic.
    for len in 0..64_u8 {
        let noise: Vec<u8> = (0..len).map(|at| at.wrapping_mul(len).wrapping_add(10)).collect();
        Method::ALL.iter().for_each(|method| {
            assert!(keys(*method, &noise).is_none_or(|(key, _)| key.len() < 64))
        });
    }
}

thread_local! {
    static LOGGED: RefCell<Vec<SlowRequest>> = RefCell::default();
}

/// A single-core member with a simulated timeline for puts.
struct Fixture {
    world: World,
    core: Arc<cored_metrics::CoreMetrics>,
    began: Instant,
}

impl Fixture {
    fn new(others: &[u64]) -> Fixture {
        let cores: Arc<[Arc<cored_metrics::CoreMetrics>]> = Arc::new([Arc::default()]);
        let core = Arc::clone(&cores[0]);
        let peers = others.iter().map(|member| Arc::new(cored_metrics::Peer::new(*member)));
        core.peers.lock().expect("not poisoned").extend(peers);
        let slow_request = Duration::from_millis(300);
        let log_slow =
            |request: &SlowRequest| LOGGED.with_borrow_mut(|it| it.push(request.clone()));
        let world = World::with(Settings { cores, slow_request, log_slow, ..settings() });
        Fixture { world, core, began: Instant::now() }
    }

    fn at(&self, ms: u64) -> Instant {
        self.began + Duration::from_millis(ms)
    }

    /// Records the core's [`Progress`](metrics::Progress) at time `ms`.
    fn sample(&self, ms: u64, taken: u64, counter: i64, durable: u64, watermark: i64) {
        let sample =
            ProgressSample { at: self.at(ms), taken, counter, logged: 1, durable, watermark };
        self.core.progress.lock().expect("not poisoned").record(sample);
    }

    /// Puts a key. The request arrives at 10 ms, and its response is ready at `ended_ms`.
    fn put(&mut self, ended_ms: u64) {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        self.world.queue.publish(|view| view.turn_ended = Some(self.at(ended_ms)));
        let call = Call { arrived: Some(self.at(10)), ..Call::new(Method::Put, Caller::default()) };
        let put = put.encode_to_vec().into();
        let call = self.world.start_call(call, put);
        self.world.outcome(&call).expect("completed").expect("done");
    }

    fn slow(&self) -> Vec<SlowRequest> {
        slow_requests::report([&self.core.slow].into_iter(), 0)
    }
}

#[test]
fn a_slow_writes_latency_is_broken_down_by_phase() {
    for (others, disk_ms, replication_ms) in [(&[][..], 25, 0), (&[7], 10, 15)] {
        let mut bench = Fixture::new(others);
        bench.sample(5, 0, 1, 1, 1);
        bench.sample(15, u64::MAX, 1, 1, 1);
        // The request was queued until this point.
        bench.sample(30, u64::MAX, 2, 0, 1);
        bench.sample(40, u64::MAX, 2, 1, 1);
        bench.sample(55, u64::MAX, 2, 1, 2);
        bench.put(55);
        let found = bench.slow();
        let [request] = &found[..] else { panic!("{found:?}") };
        assert_eq!((&*request.key, request.method.name()), (&b"k"[..], "Put"));
        assert_eq!((request.took, request.request_bytes), (Duration::from_millis(45), 6));
        let ms = Duration::from_millis;
        let (queue, disk, replication) = (ms(20), ms(disk_ms), ms(replication_ms));
        assert_eq!(request.parts, Parts { queue, disk, replication, ..Parts::default() });
    }
}

#[test]
fn fast_requests_are_only_counted_and_very_slow_ones_are_logged() {
    LOGGED.take();
    let mut bench = Fixture::new(&[]);
    let put = Method::Put as usize;
    bench.put(10);
    assert_eq!((bench.slow().len(), bench.core.durations.calls[put].latency.count()), (0, 1));
    bench.put(300);
    assert_eq!((bench.slow().len(), LOGGED.with_borrow(Vec::len)), (1, 0));
    for _ in 0..30 {
        bench.put(400);
    }
    assert_eq!(
        (bench.slow().len(), LOGGED.with_borrow(Vec::len)),
        (8, LOG_LINES_PER_SECOND_MAX as usize)
    );
}

#[test]
fn a_cancelled_request_is_recorded() {
    let bench = Fixture::new(&[]);
    for method in [Method::Put, Method::Lock] {
        let call = Call { arrived: Some(bench.began), ..Call::new(method, Caller::default()) };
        let request = pb::PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
        let receive = async |_| Ok(Bytes::from(request));
        let call =
            async { Rc::clone(&bench.world.api).unary(call, receive).await?.response().await };
        let mut call = std::pin::pin!(call);
        assert!(
            call.as_mut().poll(&mut Context::from_waker(std::task::Waker::noop())).is_pending()
        );
        hold_fault(2 * slow_requests::DURATION_MIN);
    }
    let found = bench.slow();
    let [request] = &found[..] else { panic!("{found:?}") };
    assert_eq!((request.method.name(), request.error.as_deref()), ("Put", Some(CANCELLED)));
}

#[test]
fn slow_requests_can_be_filtered_by_time() {
    let mut bench = Fixture::new(&[]);
    // From 90 to 60 seconds ago.
    bench.began -= Duration::from_secs(90);
    bench.put(30_000);
    let mut count = |query: &str| {
        let page = bench.world.page("/debug/slow", query).expect("a page");
        String::from_utf8_lossy(&page.body).matches("\"took_ms\"").count()
    };
    for query in ["", "since=70", "since=100&until=80", "since=80&until=70", "since=-1&until=x"] {
        assert_eq!(count(query), 1, "{query}");
    }
    for query in ["since=50", "until=100", "since=200&until=100", "since=50&until=0", "limit=0"] {
        assert_eq!(count(query), 0, "{query}");
    }
}
