//! The *mesh* passes messages between cores. Each core has a queue and a waker, and can also be
//! *poked* to run a turn without a message. The queues are unbounded, because every source of
//! messages is bounded:
//!
//! - Client requests, by `IN_FLIGHT_MAX` per core. A request causes a bounded number of messages,
//!   each with one reply.
//! - Committed entries, by the lanes' memory limit: messages share the entries with the lanes.
//! - Watch events, by turns: each core drains its queue every turn, then limits what its watchers
//!   leave unread.
//! - Peer messages that one core forwards to another, by the budget for peers: at that limit no
//!   core reads from peers ([`Mesh::may_read_peers`]). Most arrive on the right core directly.
//!
//! Ordering: messages between two cores are FIFO. [`Mesh::send`] also enqueues messages in order
//! across different receivers. So a receiver that reads the watermark and then takes **all**
//! messages has every message sent before that watermark was published (R11).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use atomic_waker::AtomicWaker;
use concurrent_queue::ConcurrentQueue;
use cored_store::types::CoreId;

/// A batch of consecutive messages from one core to another, sent in one turn.
struct Batch<M> {
    from: CoreId,
    messages: Vec<M>,
    /// Size of the peer messages among them.
    forwarded_bytes: usize,
}

/// The receiving side of a core. Aligned to its own cache lines, because all cores write to it.
#[repr(align(128))]
struct Inbox<M> {
    queue: ConcurrentQueue<Batch<M>>,
    /// Requests a turn without a message, for example because the watermark has reached a revision
    /// that the core waits for.
    poked: AtomicBool,
    waker: AtomicWaker,
}

/// One core's end of the mesh.
pub(crate) struct Mesh<M> {
    core: CoreId,
    inboxes: Arc<[Inbox<M>]>,
    /// The sum of `forwarded_bytes` over all queued batches.
    forwarded_bytes: Arc<AtomicUsize>,
    /// At this sum, reading from peers pauses.
    forwarded_bytes_max: usize,
    /// Returns a peer message's size, and 0 for other messages.
    weigh: fn(&M) -> usize,
    /// Cores to wake at the end of [`Mesh::send`]. A field only to reuse its allocation.
    reached: Vec<CoreId>,
}

/// Wakes cores from other threads.
pub(crate) struct CoreWaker<M>(Arc<[Inbox<M>]>);

impl<M> Mesh<M> {
    /// Connects `cores` cores and returns one end for each. `weigh` returns a peer message's size,
    /// and 0 for other messages.
    pub(crate) fn new(
        cores: u16,
        forwarded_bytes_max: usize,
        weigh: fn(&M) -> usize,
    ) -> Vec<Mesh<M>> {
        let inbox = |_| Inbox {
            queue: ConcurrentQueue::unbounded(),
            poked: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        };
        let inboxes: Arc<[Inbox<M>]> = (0..cores).map(inbox).collect();
        let forwarded_bytes = Arc::new(AtomicUsize::new(0));
        let end = |core| Mesh {
            core: CoreId(core),
            inboxes: Arc::clone(&inboxes),
            forwarded_bytes: Arc::clone(&forwarded_bytes),
            forwarded_bytes_max,
            weigh,
            reached: Vec::new(),
        };
        (0..cores).map(end).collect()
    }

    pub(crate) fn core_waker(&self) -> CoreWaker<M> {
        CoreWaker(Arc::clone(&self.inboxes))
    }

    /// Queues the messages in the given order, and then wakes their receivers.
    pub(crate) fn send(&mut self, messages: &mut Vec<(CoreId, M)>) {
        let mut messages = messages.drain(..).peekable();
        while let Some((to, first)) = messages.next() {
            let forwarded_bytes = (self.weigh)(&first);
            let mut batch = Batch { from: self.core, messages: vec![first], forwarded_bytes };
            while let Some((_, next)) = messages.next_if(|(next, _)| *next == to) {
                batch.forwarded_bytes += (self.weigh)(&next);
                batch.messages.push(next);
            }
            if batch.forwarded_bytes > 0 {
                self.forwarded_bytes.fetch_add(batch.forwarded_bytes, Ordering::SeqCst);
            }
            let pushed = self.inbox(to).queue.push(batch);
            assert!(pushed.is_ok(), "queues between cores have no bound and are never closed");
            if !self.reached.contains(&to) {
                self.reached.push(to);
            }
        }
        drop(messages);
        while let Some(core) = self.reached.pop() {
            self.inbox(core).waker.wake();
        }
    }

    /// Makes `core` run a turn.
    pub(crate) fn poke(&self, core: CoreId) {
        let inbox = self.inbox(core);
        inbox.poked.store(true, Ordering::SeqCst);
        inbox.waker.wake();
    }

    /// Takes all messages that were sent to this core before the call, in batches with their sender.
    pub(crate) fn take(&self, mut visit: impl FnMut(CoreId, Vec<M>)) {
        let inbox = self.inbox(self.core);
        inbox.poked.store(false, Ordering::SeqCst);
        let mut forwarded_bytes = 0;
        // Do not loop until the queue is empty: other cores may send faster than this one receives.
        for _ in 0..inbox.queue.len() {
            let Ok(batch) = inbox.queue.pop() else { break };
            forwarded_bytes += batch.forwarded_bytes;
            visit(batch.from, batch.messages);
        }
        if forwarded_bytes > 0 {
            let before = self.forwarded_bytes.fetch_sub(forwarded_bytes, Ordering::SeqCst);
            if before >= self.forwarded_bytes_max {
                (0..self.inboxes.len()).for_each(|core| self.poke(CoreId(core as u16)));
            }
        }
    }

    /// Returns whether cores may read from peers, which can add forwarded messages. When this
    /// becomes true again, all cores run a turn.
    pub(crate) fn may_read_peers(&self) -> bool {
        self.forwarded_bytes.load(Ordering::SeqCst) < self.forwarded_bytes_max
    }

    /// Ready if this core has messages or was poked. Otherwise registers `waker`.
    pub(crate) fn poll_arrived(&self, waker: &Waker) -> Poll<()> {
        let inbox = self.inbox(self.core);
        if inbox.has_work() {
            return Poll::Ready(());
        }
        inbox.waker.register(waker);
        // Check again: a message that arrived before the registration did not wake this waker.
        if inbox.has_work() { Poll::Ready(()) } else { Poll::Pending }
    }

    fn inbox(&self, core: CoreId) -> &Inbox<M> {
        &self.inboxes[usize::from(core.0)]
    }
}

impl<M> Inbox<M> {
    fn has_work(&self) -> bool {
        !self.queue.is_empty() || self.poked.load(Ordering::SeqCst)
    }
}

impl<M> CoreWaker<M> {
    /// Makes every core run a turn.
    pub(crate) fn wake_all(&self) {
        (0..self.0.len()).for_each(|core| self.wake(core));
    }

    pub(crate) fn wake(&self, core: usize) {
        self.0[core].poked.store(true, Ordering::SeqCst);
        self.0[core].waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicU64);

    impl Wake for Count {
        fn wake(self: Arc<Count>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn taken(mesh: &Mesh<u64>) -> Vec<(u16, u64)> {
        let mut taken = Vec::new();
        mesh.take(|from, messages| taken.extend(messages.into_iter().map(|it| (from.0, it))));
        taken
    }

    #[test]
    fn messages_arrive_in_order_and_only_where_they_were_sent() {
        let mut meshes = Mesh::new(3, 1000, |_| 0);
        let mut messages = vec![(CoreId(1), 1), (CoreId(1), 2), (CoreId(2), 3), (CoreId(1), 4)];
        meshes[0].send(&mut messages);
        meshes[2].send(&mut vec![(CoreId(1), 5)]);
        assert!(messages.is_empty());
        assert_eq!(taken(&meshes[1]), [(0, 1), (0, 2), (0, 4), (2, 5)]);
        assert_eq!(taken(&meshes[2]), [(0, 3)]);
        assert_eq!(taken(&meshes[0]), []);
    }

    #[test]
    fn a_sleeping_core_is_woken_once_per_send_or_poke() {
        let mut meshes: Vec<Mesh<u64>> = Mesh::new(2, 1000, |_| 0);
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        assert!(meshes[1].poll_arrived(&waker).is_pending());
        meshes[0].send(&mut vec![(CoreId(1), 1), (CoreId(0), 2), (CoreId(1), 3)]);
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert!(meshes[1].poll_arrived(&waker).is_ready());
        assert_eq!(taken(&meshes[1]), [(0, 1), (0, 3)]);
        assert!(meshes[1].poll_arrived(&waker).is_pending());
        meshes[0].poke(CoreId(1));
        assert_eq!(count.0.load(Ordering::SeqCst), 2);
        assert!(meshes[1].poll_arrived(&waker).is_ready(), "a poke wants a turn");
        assert_eq!(taken(&meshes[1]), []);
        assert!(meshes[1].poll_arrived(&waker).is_pending(), "and only one");
    }

    #[test]
    fn queued_peer_messages_apply_backpressure() {
        let mut meshes = Mesh::new(2, 1000, |bytes: &usize| *bytes);
        let waker = Waker::from(Arc::new(Count::default()));
        meshes[0].send(&mut vec![(CoreId(1), 999), (CoreId(1), 0)]);
        assert!(meshes[0].may_read_peers());
        meshes[0].send(&mut vec![(CoreId(0), 0), (CoreId(1), 1)]);
        meshes[0].take(|_, _| {});
        assert!(!meshes[0].may_read_peers() && !meshes[1].may_read_peers());
        assert!(meshes[0].poll_arrived(&waker).is_pending());
        meshes[1].take(|_, _| {});
        assert!(meshes[0].may_read_peers());
        assert!(meshes[0].poll_arrived(&waker).is_ready(), "it reads again");
    }

    #[test]
    fn messages_sent_before_a_published_number_are_visible_with_it() {
        const ROUNDS: u64 = 20_000;
        let mut meshes: Vec<Mesh<u64>> = Mesh::new(3, 1000, |_| 0);
        let receiver = meshes.remove(0);
        let published: Arc<[AtomicU64; 2]> = Arc::default();
        let senders: Vec<_> = meshes
            .into_iter()
            .enumerate()
            .map(|(at, mut end)| {
                let published = Arc::clone(&published);
                std::thread::spawn(move || {
                    for n in 1..=ROUNDS {
                        end.send(&mut vec![(CoreId(0), n)]);
                        published[at].store(n, Ordering::SeqCst);
                    }
                })
            })
            .collect();
        let mut latest = [0, 0];
        while latest != [ROUNDS; 2] {
            let seen = [0, 1].map(|at| published[at].load(Ordering::SeqCst));
            receiver.take(|from, batch| {
                let at = usize::from(from.0) - 1;
                for n in batch {
                    assert_eq!(n, latest[at] + 1);
                    latest[at] = n;
                }
            });
            assert!(latest[0] >= seen[0] && latest[1] >= seen[1], "{latest:?} behind {seen:?}");
            std::thread::yield_now();
        }
        senders.into_iter().for_each(|sender| sender.join().expect("a sender failed"));
    }
}
