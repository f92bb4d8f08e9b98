//! Bounds the logins in progress on a member, from their first byte until their response. A client
//! that logs in has no identity yet, so a limit that rejects newcomers would let anyone lock it out.
//! Instead, a login of the address and connection with the most is evicted (rejected).

use std::net::SocketAddr;

use cored_net::fair_queue::{ClientAddress, FairQueue};
use futures_channel::oneshot;
use futures_lite::future;
use parking_lot::Mutex;

use crate::auth::work_queue::WAITING_MAX;
use crate::status::Status;

pub struct Logins {
    len_max: usize,
    in_progress: Mutex<InProgress>,
}

#[derive(Default)]
struct InProgress {
    /// By address and port, in arrival order. Dropping a sender evicts its login.
    logins: FairQueue<String, u64, oneshot::Sender<()>>,
    last: u64,
}

/// A login's place, released on drop.
struct Entry<'a> {
    logins: &'a Logins,
    owners: [String; 2],
    number: u64,
}

impl Logins {
    /// Logins may take half of the member's `streams_max`.
    pub fn new(streams_max: usize) -> Logins {
        Logins { len_max: WAITING_MAX.min(streams_max / 2), in_progress: Mutex::default() }
    }

    /// Runs `login` on behalf of `client`. Cancels it and fails if it is evicted.
    pub(crate) async fn run<T>(
        &self,
        client: Option<SocketAddr>,
        login: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let (sender, eviction) = oneshot::channel();
        let _entry = self.add(client, sender);
        let evicted = async {
            let _ = eviction.await;
            Err(Status::TOO_MANY_REQUESTS)
        };
        // A login that is evicted as it arrives never starts.
        future::or(evicted, login).await
    }

    fn add(&self, client: Option<SocketAddr>, sender: oneshot::Sender<()>) -> Entry<'_> {
        let port = client.map(|client| client.port().to_string()).unwrap_or_default();
        let owners = [ClientAddress::from(client).to_string(), port];
        let InProgress { logins, last } = &mut *self.in_progress.lock();
        *last += 1;
        logins.add(&owners, *last, sender);
        if logins.len() > self.len_max {
            logins.take_excess();
        }
        Entry { logins: self, owners, number: *last }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.logins.in_progress.lock().logins.remove(&self.owners, self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use cored_proto::{Method, etcdserverpb as pb};
    use cored_store::auth::Store;
    use cored_store::redo::Auth;
    use future::{block_on, pending, poll_once};
    use prost::Message;

    use super::*;
    use crate::tests::double::{World, settings};
    use crate::tests::memory::TestMemory;
    use crate::{Call, Caller, Settings};

    const AUTHENTICATE: &str = "etcdserverpb.Auth/Authenticate";

    /// A member with authentication, whose engine keeps all logins waiting.
    fn world(streams_max: usize) -> World {
        let logins = Arc::new(Logins::new(streams_max));
        let mut world = World::with(Settings { logins, ..settings() });
        let mut auth = Store::default();
        auth.apply(&Auth { enabled: true, revision: 1, users: Vec::new(), roles: Vec::new() });
        world.queue.publish(|view| view.auth = Some(Arc::new(auth)));
        world.model.is_paused = true;
        world
    }

    fn connect(memory: &TestMemory, address: &str, streams: usize) -> Caller {
        let memory = memory.account();
        memory.share().expect("it is limited").set_streams(streams);
        Caller { memory, client: address.parse().ok(), ..Caller::default() }
    }

    fn log_in(world: &mut World, caller: &Caller, count: usize) -> usize {
        let request = pb::AuthenticateRequest { name: "ann".into(), password: "pw".into() };
        let start =
            |_| world.start_as(caller.clone(), AUTHENTICATE, request.encode_to_vec().into());
        let calls: Vec<_> = (0..count).map(start).collect();
        calls.iter().filter(|call| world.outcome(call).is_none()).count()
    }

    #[test]
    fn the_streams_of_strangers_do_not_limit_logins() {
        let mut world = world(100_000);
        let memory = TestMemory::new(1 << 20, Duration::MAX);
        let stranger = connect(&memory, "10.0.0.1:1", 5000);
        let watch = world.open("grpc.health.v1.Health/Watch", stranger.clone());
        assert!(!world.serves(&watch), "strangers have too many streams");
        assert_eq!(log_in(&mut world, &connect(&memory, "10.0.0.1:2", 2000), 2000), 2000);
    }

    #[test]
    fn unfinished_logins_make_room_for_those_of_others() {
        for address in ["10.0.0.1:2", "10.0.0.2:1"] {
            let mut world = world(200);
            let memory = TestMemory::new(1 << 20, Duration::MAX);
            let stranger = connect(&memory, "10.0.0.1:1", 0);
            let start = |_| {
                let call = Call::new(Method::Authenticate, stranger.clone());
                Box::pin(world.api.clone().unary(call, async |_| pending().await))
            };
            let mut unfinished: Vec<_> = (0..150).map(start).collect();
            let mut count_unfinished = || {
                unfinished.retain_mut(|call| block_on(poll_once(call)).is_none());
                unfinished.len()
            };
            assert_eq!(count_unfinished(), 100);
            assert_eq!(log_in(&mut world, &connect(&memory, address, 0), 30), 30);
            assert_eq!(count_unfinished(), 70);
            drop(unfinished);
            assert_eq!(log_in(&mut world, &stranger, 100), 70);
        }
    }
}
