//! Every request on a stream gets its response, in order, wherever a move to another core falls.
//!
//! The handlers, the request queues and the watch hubs of two cores are real. A seed interleaves
//! them with the client and the steps of the [handover](crate::handover).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use cored_store::auth::Store;
use cored_store::types::{CoreId, Revision};
use cored_store::watch::{Action, Hub, HubConfig, MessageRun, Now};
use pb::watch_request::RequestUnion;
use prost::Message;

use super::double::{World, method};
use crate::handover::Handover;
use crate::stream::{Requests, pair};
use crate::{Call, Caller};

const SEEDS: u64 = 200;
const STEPS: usize = 300;

const NOW: Now = Now { watermark: Revision::FIRST, compacted: Revision::NEVER, now_ms: 0 };

#[test]
fn a_keep_alive_stream_responds_to_every_request() {
    let mut moves = 0;
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let mut connection = Connection::open("etcdserverpb.Lease/LeaseKeepAlive");
        let mut sent = Vec::new();
        for id in 1..=STEPS as i64 {
            if random.one_in(4) {
                connection.send(&pb::LeaseKeepAliveRequest { id });
                sent.push(id);
            }
            connection.step(&mut random);
        }
        let responses: Vec<pb::LeaseKeepAliveResponse> = connection.finish();
        assert_eq!(Vec::from_iter(responses.iter().map(|it| it.id)), sent, "seed {seed}");
        moves += connection.moves;
    }
    assert!(moves > SEEDS, "only {moves} moves");
}

#[test]
fn a_watch_stream_responds_to_every_request() {
    let mut moves = 0;
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let mut connection = Connection::open("etcdserverpb.Watch/Watch");
        let mut open = Vec::new();
        // The watch ID of each response, and whether it cancels the watcher.
        let mut expected = Vec::new();
        // Concurrent progress requests may share a response, so there is only one.
        let progress_step = 2 + random.index(STEPS - 1);
        for step in 1..=STEPS {
            let request = if step == progress_step {
                Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
            } else if step == 1 || random.one_in(8) {
                let watch_id = step as i64;
                open.push(watch_id);
                expected.push((watch_id, false));
                let create = pb::WatchCreateRequest { watch_id, ..Default::default() };
                Some(RequestUnion::CreateRequest(create))
            } else if open.len() > 1 && random.one_in(8) {
                let watch_id = open.swap_remove(random.index(open.len()));
                expected.push((watch_id, true));
                Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }))
            } else {
                None
            };
            if request.is_some() {
                connection.send(&pb::WatchRequest { request_union: request });
            }
            connection.step(&mut random);
        }
        let responses: Vec<pb::WatchResponse> = connection.finish();
        let (progress, others): (Vec<_>, Vec<_>) =
            responses.iter().map(|it| (it.watch_id, it.canceled)).partition(|(id, _)| *id == -1);
        assert_eq!(others, expected, "seed {seed}");
        assert_eq!(progress, [(-1, false)], "seed {seed}");
        moves += connection.moves;
    }
    assert!(moves > SEEDS, "only {moves} moves");
}

/// A core whose engine takes a turn only when it is told to.
struct Core {
    world: World,
    hub: Hub,
    /// The hub's actions that wait for the shards, which have no events.
    reads: Vec<Action>,
}

impl Core {
    fn new(id: u16) -> Core {
        let mut world = World::new();
        world.model.is_paused = true;
        // A few unread responses make the watchers wait.
        let config = HubConfig { unread_bytes: 400, ..HubConfig::default() };
        Core { world, hub: Hub::new(CoreId(id), config), reads: Vec::new() }
    }

    fn turn(&mut self) {
        let Core { world, hub, reads } = self;
        let inbox = world.queue.take(true);
        for (id, request) in inbox.requests {
            world.queue.deliver(id, world.model.request(request));
        }
        let mut actions = Vec::new();
        for read in reads.drain(..) {
            match read {
                Action::Register { watcher, .. } => hub.registered(watcher, vec![], &mut actions),
                Action::History { watcher, .. } => {
                    hub.history(watcher, vec![], (NOW.watermark.next(), 0), &mut actions);
                }
                _ => {}
            }
        }
        for (stream, input) in inbox.watch {
            hub.input(stream, input, &Store::default(), NOW, &mut actions);
        }
        hub.advance(NOW, &mut actions);
        hub.suspend(&mut actions);
        for action in actions {
            match action {
                Action::Send { stream, responses } => world.queue.deliver_watch(stream, responses),
                Action::Suspended { stream, state } => {
                    world.queue.deliver_suspended_watch(stream, state);
                }
                Action::Failed { error, .. } => panic!("the stream fails: {error:?}"),
                read => reads.push(read),
            }
        }
    }
}

/// What a connection has received for its call, and the task of that call.
#[derive(Default)]
struct Input {
    messages: VecDeque<Bytes>,
    task: Option<Waker>,
}

/// A connection with one streaming call.
struct Connection {
    path: &'static str,
    cores: [Core; 2],
    input: Rc<RefCell<Input>>,
    output: Requests,
    handover: Rc<Handover>,
    received: Vec<Bytes>,
    moves: u64,
}

impl Connection {
    fn open(path: &'static str) -> Connection {
        let mut connection = Connection {
            path,
            cores: [0, 1].map(Core::new),
            input: Rc::default(),
            output: pair().1,
            handover: Rc::default(),
            received: Vec::new(),
            moves: 0,
        };
        connection.start_call(0, Handover::default(), Vec::new());
        connection
    }

    fn start_call(&mut self, core: usize, handover: Handover, unsent: Vec<MessageRun>) {
        self.handover = Rc::new(handover);
        let (mut responses, output) = pair();
        self.output = output;
        unsent.into_iter().for_each(|run| responses.push_run(run));
        responses.set_handover(Rc::clone(&self.handover));
        let input = Rc::clone(&self.input);
        let handover = Rc::clone(&self.handover);
        let receive = async move |_| {
            let next = poll_fn(|cx| {
                let mut input = input.borrow_mut();
                input.task = Some(cx.waker().clone());
                if handover.is_requested(cx) && handover.begin() {
                    return Poll::Ready(None);
                }
                input.messages.pop_front().map_or(Poll::Pending, |it| Poll::Ready(Some(it)))
            });
            Ok(next.await)
        };
        let world = &mut self.cores[core].world;
        let call = Call::new(method(self.path), Caller::default());
        world.spawn(Rc::clone(&world.api).stream(call, receive, responses));
    }

    fn send(&self, request: &impl Message) {
        self.input.borrow_mut().messages.push_back(request.encode_to_vec().into());
        self.wake_call();
    }

    /// A transport polls the call after it has received a request, or sent a response.
    fn wake_call(&self) {
        self.input.borrow().task.iter().for_each(Waker::wake_by_ref);
    }

    fn step(&mut self, random: &mut Random) {
        let core = random.index(self.cores.len());
        match random.below(16) {
            0 if self.handover.is_possible() => self.handover.request(),
            1 => self.handover.withdraw(),
            2 | 3 => self.complete_move(core),
            4 | 5 => self.receive(random.index(8)),
            6..=10 => self.cores[core].turn(),
            _ => self.cores[core].world.run(),
        }
    }

    fn complete_move(&mut self, core: usize) {
        let Some(call) = self.handover.take_call() else { return };
        let unsent = std::iter::from_fn(|| self.output.pop_run()).collect();
        self.start_call(core, Handover::resuming(call), unsent);
        self.moves += 1;
    }

    fn receive(&mut self, count: usize) {
        self.received.extend(std::iter::from_fn(|| self.output.pop()).take(count));
        self.wake_call();
    }

    /// Runs without further requests and moves, and returns all responses.
    fn finish<R: Message + Default>(&mut self) -> Vec<R> {
        for _ in 0..STEPS {
            self.complete_move(0);
            self.receive(usize::MAX);
            for core in &mut self.cores {
                core.world.run();
                core.turn();
            }
        }
        assert!(self.output.peek().is_pending(), "the stream has ended");
        self.received.drain(..).map(|bytes| R::decode(bytes).expect("a response")).collect()
    }
}
