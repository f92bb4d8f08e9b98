use std::cell::RefCell;
use std::sync::Arc;

use cored_metrics::progress::ProgressSample;
use cored_net::testing::wait::hold_fault;
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use prost::Message as _;

use super::*;
use crate::tests::double::{World, settings};
use crate::tests::memory::TestMemory;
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
    fn new() -> Fixture {
        let cores: Arc<[Arc<cored_metrics::CoreMetrics>]> = Arc::new([Arc::default()]);
        let core = Arc::clone(&cores[0]);
        let slow_request = Duration::from_millis(300);
        let log_slow =
            |request: &SlowRequest| LOGGED.with_borrow_mut(|it| it.push(request.clone()));
        let world = World::with(Settings { cores, slow_request, log_slow, ..settings() });
        Fixture { world, core, began: Instant::now() }
    }

    fn at(&self, ms: u64) -> Instant {
        self.began + Duration::from_millis(ms)
    }

    /// Records the core's progress at time `ms`.
    fn sample(&self, ms: u64, latest: i64, durable: u64) {
        let latest = Revision(latest).into();
        let idle = ProgressSample::idle(self.at(ms));
        let sample = ProgressSample { taken: u64::MAX, latest, logged: 1, durable, ..idle };
        self.core.progress.lock().record(sample);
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
fn a_slow_write_is_counted_by_its_longest_wait() {
    let mut bench = Fixture::new();
    bench.sample(5, 1, 1);
    // The request was queued until this point.
    bench.sample(30, 2, 0);
    bench.sample(400, 2, 1);
    bench.put(400);
    let found = bench.slow();
    let [request] = &found[..] else { panic!("{found:?}") };
    assert_eq!((&*request.key, request.method.name()), (&b"k"[..], "Put"));
    let ms = Duration::from_millis;
    assert_eq!((request.took, request.request_bytes), (ms(390), 6));
    assert_eq!((request.waits[Wait::Core], request.waits[Wait::Disk]), (ms(20), ms(370)));
    let counts = Wait::ALL.map(|wait| bench.core.slow_requests[wait as usize].get());
    assert_eq!(counts, Wait::ALL.map(|wait| u64::from(wait == Wait::Disk)));
}

#[test]
fn a_call_that_exceeds_its_share_waits_for_memory() {
    let bench = Fixture::new();
    let account = TestMemory::new(1 << 20, Duration::MAX).account();
    let mut cx = Context::from_waker(std::task::Waker::noop());
    let mut held = Vec::new();
    while let Poll::Ready(more) = std::pin::pin!(account.reserve(8 << 10)).poll(&mut cx) {
        held.push(more);
    }
    let caller = Caller { memory: account.clone(), ..Caller::default() };
    let call = Call { arrived: Some(bench.began), ..Call::new(Method::Range, caller) };
    let request = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let receive = async |_| Ok(Bytes::from(request.encode_to_vec()));
    let mut call = Box::pin(Rc::clone(&bench.world.api).unary(call, receive));
    assert!(call.as_mut().poll(&mut cx).is_pending());
    hold_fault(2 * slow_requests::DURATION_MIN);
    drop(call);
    let found = bench.slow();
    let [request] = &found[..] else { panic!("{found:?}") };
    assert_eq!(request.waits[Wait::Memory], request.took);
}

#[test]
fn fast_requests_are_only_counted_and_very_slow_ones_are_logged() {
    LOGGED.take();
    let mut bench = Fixture::new();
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
    let bench = Fixture::new();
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
    let mut bench = Fixture::new();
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
