//! The honest client of one member. Like etcd's client, it has one connection for its calls, its
//! watch and its keepalives. It never changes members, because that would hide one that starves it.

use std::error::Error;
use std::net::Ipv4Addr;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;
use h2::client::SendRequest;
use pb::watch_request::RequestUnion;
use prost::Message;

use super::load::{GRANT, NO_SPACE};
use super::{CALL_TIMEOUT, Soak, connect};
use crate::common::TIMEOUT;
use crate::common::grpc::{self, Request};
use crate::common::wait::{Period, Stopwatch, Timing, pace};
use crate::common::workload::{self, PUT, RANGE};

/// No other client has this address.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The longest time without a read and a keepalive, which is also the lease's TTL. Puts get
/// [`TIMEOUT`], because an alarm rejects them until the operator has made room.
const GAP_MAX: Duration = Duration::from_secs(60);

type Fallible<T> = Result<T, Box<dyn Error>>;

/// All honest clients renew one lease, so that it outlasts the absence of a member.
pub fn grant_lease(soak: &Soak) -> i64 {
    let grant = pb::LeaseGrantRequest { ttl: GAP_MAX.as_secs() as i64, id: 0 };
    soak.client(0).call::<pb::LeaseGrantResponse>(GRANT, &grant).expect("a lease").id
}

/// Uses member `at` until the run is over, and reconnects after every error.
pub fn run(soak: &Soak, at: usize, lease: i64) {
    let mut client =
        HonestClient { soak, at, lease, reads: Gaps::new(GAP_MAX), writes: Gaps::new(TIMEOUT) };
    for session in 0.. {
        // A put that timed out may still be applied, so each session has its own key.
        let Err(error) = client.run_session(&format!("honest/{at}/{session}")) else { break };
        if !soak.is_absent[at].load(SeqCst) {
            soak.note(&format!("error of an honest client: {error}"), &format!("(m{at})"));
        }
        pace(ROUND_INTERVAL);
    }
    println!(
        "{} MiB: the longest gaps at m{at} were {:.1?} for reads and keepalives, and {:.1?} for puts",
        soak.limit_mib,
        client.reads.longest(),
        client.writes.longest(),
    );
}

/// The times between the successes of an operation.
struct Gaps {
    gap_max: Duration,
    allowed: Period,
    current: Stopwatch,
    longest: Timing,
}

impl Gaps {
    fn new(gap_max: Duration) -> Gaps {
        let allowed = Period::of(gap_max);
        Gaps { gap_max, allowed, current: Stopwatch::start(), longest: Timing::default() }
    }

    fn longest(&self) -> Timing {
        self.longest.max(self.current.read())
    }

    fn record_success(&mut self) {
        self.longest = self.longest();
        self.restart();
    }

    fn restart(&mut self) {
        self.allowed = Period::of(self.gap_max);
        self.current = Stopwatch::start();
    }
}

struct HonestClient<'a> {
    soak: &'a Soak,
    at: usize,
    lease: i64,
    reads: Gaps,
    writes: Gaps,
}

impl HonestClient<'_> {
    /// Returns `Ok` when the run is over.
    fn run_session(&mut self, key: &str) -> Fallible<()> {
        let at = self.at;
        let runtime = grpc::runtime();
        let mut open = None;
        while !self.soak.is_over() {
            if self.soak.is_absent[at].load(SeqCst) {
                // This time does not count.
                self.reads.restart();
                self.writes.restart();
                return Err("the member is absent".into());
            }
            assert!(!self.reads.allowed.is_over(), "m{at} serves no reads or keepalives");
            assert!(!self.writes.allowed.is_over(), "m{at} accepts no puts");
            runtime.block_on(async {
                tokio::time::timeout(CALL_TIMEOUT, self.run_round(&mut open, key)).await
            })??;
            pace(ROUND_INTERVAL);
        }
        Ok(())
    }

    async fn run_round(&mut self, open: &mut Option<Session>, key: &str) -> Fallible<()> {
        let session = match open {
            Some(session) => session,
            None => open.insert(Session::open(self.soak.ports[self.at], key).await?),
        };
        session.keepalives.send(&pb::LeaseKeepAliveRequest { id: self.lease })?;
        let renewal: pb::LeaseKeepAliveResponse = session.keepalives.receive().await?;
        assert!(renewal.ttl > 0, "the lease has expired");
        let read: pb::RangeResponse = session.call(RANGE, &workload::get(key)).await?;
        assert_eq!(read.kvs.first().map(|kv| kv.value.clone()), session.value, "{key}");
        self.record(|client| &mut client.reads);

        let value = format!("{:?}", self.soak.start.read());
        let put = pb::PutRequest { lease: self.lease, ..workload::put(key, &value) };
        let response: pb::PutResponse = match session.call(PUT, &put).await {
            Err(error) if error.to_string() == NO_SPACE => {
                self.soak.count("put of an honest client rejected with NOSPACE");
                return Ok(());
            }
            result => result?,
        };
        session.value = Some(put.value);
        let change: pb::WatchResponse = session.watch.receive().await?;
        if change.canceled {
            return Err(format!("the watch was canceled: {}", change.cancel_reason).into());
        }
        let keys = change.events.iter().filter_map(|event| event.kv.as_ref());
        let revisions: Vec<i64> = keys.map(|kv| kv.mod_revision).collect();
        assert_eq!(revisions, [response.header.expect("a header").revision], "{key}");
        self.soak.count("put of an honest client");
        self.record(|client| &mut client.writes);
        Ok(())
    }

    /// Records a success, unless the member was stopped during the round.
    fn record(&mut self, gaps: fn(&mut Self) -> &mut Gaps) {
        if self.soak.is_absent[self.at].load(SeqCst) {
            gaps(self).restart();
        } else {
            gaps(self).record_success();
        }
    }
}

/// One connection, with its streams.
struct Session {
    connection: SendRequest<Bytes>,
    port: u16,
    watch: Stream,
    keepalives: Stream,
    /// Of the latest acknowledged put.
    value: Option<Bytes>,
}

impl Session {
    async fn open(port: u16, key: &str) -> Fallible<Session> {
        let socket = connect(ADDRESS, port, 64 << 10)?;
        socket.set_nonblocking(true)?;
        let socket = tokio::net::TcpStream::from_std(socket)?;
        let (connection, driver) = h2::client::handshake(socket).await?;
        tokio::spawn(driver);
        let create = pb::WatchCreateRequest { key: key.to_owned().into(), ..<_>::default() };
        let mut watch = Stream::open(&connection, "/etcdserverpb.Watch/Watch").await?;
        watch
            .send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        let created: pb::WatchResponse = watch.receive().await?;
        if created.canceled {
            return Err(format!("the watch was rejected: {}", created.cancel_reason).into());
        }
        let keepalives = Stream::open(&connection, "/etcdserverpb.Lease/LeaseKeepAlive").await?;
        Ok(Session { connection, port, watch, keepalives, value: None })
    }

    async fn call<A: Message + Default>(&self, path: &str, message: &impl Message) -> Fallible<A> {
        let request = Request::new(path, &message.encode_to_vec());
        let reply = grpc::exchange_on(self.connection.clone(), self.port, &request).await?;
        if reply.code != 0 {
            return Err(reply.text.into());
        }
        Ok(A::decode(reply.messages[0].clone())?)
    }
}

/// A call that streams in both directions.
struct Stream {
    requests: h2::SendStream<Bytes>,
    response: h2::client::ResponseFuture,
    /// `None` until the headers have arrived.
    body: Option<h2::RecvStream>,
    received: BytesMut,
}

impl Stream {
    async fn open(connection: &SendRequest<Bytes>, path: &str) -> Fallible<Stream> {
        let head = http::Request::post(format!("http://localhost{path}"));
        let head = head.header("content-type", "application/grpc").body(())?;
        let (response, requests) = connection.clone().ready().await?.send_request(head, false)?;
        Ok(Stream { requests, response, body: None, received: BytesMut::new() })
    }

    fn send(&mut self, message: &impl Message) -> Fallible<()> {
        Ok(self.requests.send_data(grpc::frame(0, &message.encode_to_vec()), false)?)
    }

    async fn receive<A: Message + Default>(&mut self) -> Fallible<A> {
        let body = match &mut self.body {
            Some(body) => body,
            None => {
                let response = (&mut self.response).await?;
                if let Some(text) = response.headers().get("grpc-message") {
                    return Err(format!("a stream was rejected: {text:?}").into());
                }
                self.body.insert(response.into_body())
            }
        };
        loop {
            if let Some(mut prefix) = self.received.get(1..5) {
                let end = 5 + prefix.get_u32() as usize;
                if self.received.len() >= end {
                    return Ok(A::decode(&self.received.split_to(end)[5..])?);
                }
            }
            let Some(chunk) = body.data().await else {
                return Err(format!("a stream was closed: {:?}", body.trailers().await?).into());
            };
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            self.received.extend_from_slice(&chunk);
        }
    }
}
