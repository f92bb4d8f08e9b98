//! Limits the memory for answers, which all connections of a core share. A request reserves memory before it is
//! evaluated, and releases it when the client has received the answer.
//!
//! **No connection may reserve more than is free for all others.** So a single connection gets nearly half of the
//! memory, and ten get a twelfth each. An eighth is only for connections that have reserved nothing, so a new one finds
//! some even if many others have taken their share one after the other. Requests that need more have to wait, which
//! affects only their own connection.
//!
//! If clients receive their answers slowly, so that others have to wait for a long time, those that have reserved more
//! than others lose their connections; see [`Account::begin_round`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_channel::oneshot;

use super::status::Status;

/// While others wait for memory, a connection is closed if its client needs this many rounds for a quarter of an answer;
/// see [`Account::begin_round`].
const ROUNDS_MAX: u32 = 6;

/// The same while nobody else waits. The client of a backup may always receive nothing for this many rounds, because it
/// may have to store elsewhere what it has received before. So may the client of a watch.
const PATIENT_ROUNDS_MAX: u32 = 10 * ROUNDS_MAX;

/// Small requests overtake a large one that waits for memory, but only for this many rounds.
const OVERTAKEN_ROUNDS_MAX: u32 = 3;

/// A request overtakes the requests of at most this many connections, because each of them takes time.
const OVERTAKEN_MAX: usize = 100;

/// A connection that has reserved nothing gets this part of the memory (1 KiB) at once, even if none is free. So health
/// checks and other short answers never wait.
const SMALL_PARTS: usize = 1 << 16;

/// A connection that has reserved more than this part of the memory waits for its own client, not for those of others.
const LARGE_PARTS: usize = 16;

/// The memory of a core.
pub struct Memory(Rc<Shared>);

struct Shared {
    bytes_max: usize,
    round_time: Duration,
    used: Cell<usize>,
    /// Bytes of the requests that wait.
    waiting_bytes: Cell<usize>,
    waiting_bytes_max: usize,
    /// What the others must leave for requests that were overtaken long enough.
    kept: Cell<usize>,
    /// While fewer bytes are free, no waiting request can be served. So the queue need not be searched for one.
    least: Cell<usize>,
    /// The connections with waiting requests.
    queue: RefCell<BTreeMap<Place, Rc<Client>>>,
    /// The number of the next connection, or of the next request that has to wait.
    next: Cell<u64>,
}

/// A place in the queue: whether the connection has reserved memory, and the number of its first waiting request. So
/// those that have reserved nothing come first.
type Place = (bool, u64);

/// The reserved memory of one connection. Clones belong to the same connection. The default account has no limit.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Rc<Client>>);

struct Client {
    number: u64,
    memory: Rc<Shared>,
    used: Cell<usize>,
    /// By their numbers.
    waiting: RefCell<BTreeMap<u64, Waiting>>,
    waiting_bytes: Cell<usize>,
    place: Cell<Option<Place>>,
    /// The current round, see [`Account::begin_round`].
    round: Cell<u32>,
    /// What is being sent, by the number of rounds since the client has received the last part.
    sending: RefCell<VecDeque<Sending>>,
}

/// How many of each kind are being sent.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sending {
    answers: usize,
    backups: usize,
}

impl Sending {
    const NOTHING: Sending = Sending { answers: 0, backups: 0 };

    /// The count to which `held` belongs.
    fn of(&mut self, held: &Held) -> &mut usize {
        if held.is_patient { &mut self.backups } else { &mut self.answers }
    }
}

/// A request that waits for `bytes` of memory.
struct Waiting {
    bytes: usize,
    since: Instant,
    served: oneshot::Sender<Held>,
}

/// Reserved memory. Dropping it releases the memory.
#[derive(Debug, Default)]
pub struct Held {
    client: Option<Rc<Client>>,
    bytes: usize,
    /// Whether the client may always receive nothing for [`PATIENT_ROUNDS_MAX`].
    is_patient: bool,
    /// The round in which the client has received the last part of the answer; 0 before it is sent.
    round: Cell<u32>,
    /// Bytes that the client has received since then.
    received: Cell<u32>,
}

impl Memory {
    /// The memory of a core, with `bytes_max` bytes. While others wait for it, a client must
    /// receive a quarter of each answer in `timeout`. The requests that wait may have `waiting_bytes_max` bytes, and those
    /// of one connection no more than the others leave; further requests are rejected.
    #[must_use]
    pub fn new(bytes_max: usize, waiting_bytes_max: usize, timeout: Duration) -> Memory {
        Memory(Rc::new(Shared {
            bytes_max,
            round_time: timeout / ROUNDS_MAX,
            used: Cell::new(0),
            waiting_bytes: Cell::new(0),
            waiting_bytes_max,
            kept: Cell::new(0),
            least: Cell::new(usize::MAX),
            queue: RefCell::default(),
            next: Cell::new(1),
        }))
    }

    /// How long a round takes; see [`Account::begin_round`].
    #[must_use]
    pub fn round(&self) -> Duration {
        self.0.round_time
    }

    /// An account for a new connection.
    #[must_use]
    pub fn account(&self) -> Account {
        Account(Some(Rc::new(Client {
            number: self.0.number(),
            memory: Rc::clone(&self.0),
            used: Cell::new(0),
            waiting: RefCell::default(),
            waiting_bytes: Cell::new(0),
            place: Cell::new(None),
            round: Cell::new(1),
            sending: RefCell::new([Sending::NOTHING].into()),
        })))
    }
}

impl Shared {
    fn number(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.used.get() + self.kept.get())
    }

    /// Gives memory to waiting requests, in the order of the queue. If there is not enough for one, the next ones may
    /// get it.
    fn serve(&self) {
        self.kept.set(0);
        let (mut last, mut overtaken, mut least) = (Unbounded, 0, usize::MAX);
        while overtaken < OVERTAKEN_MAX
            && let Some((place, client)) = self.next(last)
        {
            last = Excluded(place);
            if let Some(needs) = client.serve_first() {
                overtaken += 1;
                least = least.min(needs);
                if client.used.get() == 0 && client.has_waited(OVERTAKEN_ROUNDS_MAX) {
                    self.kept.update(|kept| kept + needs);
                }
                if self.free() < self.least.get() {
                    // Nobody else can be served.
                    return;
                }
            }
        }
        self.least.set(least);
    }

    /// The next connection in the queue after `last`.
    fn next(&self, last: Bound<Place>) -> Option<(Place, Rc<Client>)> {
        let queue = self.queue.borrow();
        let next = queue.range((last, Unbounded)).next();
        next.map(|(place, client)| (*place, Rc::clone(client)))
    }
}

impl Account {
    /// The number of the connection on this core; 0 for the default account.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.0.as_ref().map_or(0, |client| client.number)
    }

    /// Reserves `bytes` for the answer to a request, which itself has `request_bytes`. Waits for earlier requests of
    /// this connection, and until the rule of this module allows it.
    ///
    /// # Errors
    /// [`Status::TOO_MANY_REQUESTS`] if the waiting requests have too many bytes.
    pub async fn hold(&self, bytes: usize, request_bytes: usize) -> Result<Held, Status> {
        let Some(client) = self.0.as_ref().filter(|_| bytes > 0) else {
            return Ok(Held::default());
        };
        if client.waiting.borrow().is_empty() && client.needs(bytes) <= client.memory.free() {
            return Ok(Held::new(client, bytes));
        }
        let waits = Waits::new(client, request_bytes)?;
        let (served, held) = oneshot::channel();
        let waiting = Waiting { bytes, since: Instant::now(), served };
        client.waiting.borrow_mut().insert(waits.number, waiting);
        client.line_up();
        Ok(held.await.expect("a request waits until it is served or dropped"))
    }

    /// Called when events of a watch are being sent. They have memory of their own, but their client must receive them
    /// as the parts of a backup.
    #[must_use]
    pub fn sends_events(&self) -> Held {
        self.0.as_ref().map_or_else(Held::default, |client| Held::new(client, 0).sends_backup())
    }

    /// Whether any answer is being sent.
    #[must_use]
    pub fn is_sending(&self) -> bool {
        let Some(client) = &self.0 else { return false };
        client.sending.borrow().iter().any(|counts| *counts != Sending::NOTHING)
    }

    /// Begins a new round. Returns whether the connection must be closed, because its client has received less than a
    /// quarter of some answer for too long: for one round if another connection, which has reserved less memory, has
    /// waited for a round; for six if any other one has; otherwise for sixty. Of a backup, which uses no memory, it may
    /// always receive nothing for sixty rounds.
    #[must_use]
    pub fn begin_round(&self) -> bool {
        let Some(client) = &self.0 else { return false };
        client.round.update(|round| round + 1);
        let mut sending = client.sending.borrow_mut();
        sending.push_front(Sending::NOTHING);
        while sending.len() > 1 && sending.back() == Some(&Sending::NOTHING) {
            sending.pop_back();
        }
        // The last part was received in the round that has ended, or before so many complete rounds.
        let complete = |oldest: Option<usize>| oldest.map_or(0, |oldest| oldest as u32 - 1);
        let rounds = complete(sending.iter().rposition(|counts| counts.answers > 0));
        let backup_rounds = complete(sending.iter().rposition(|counts| counts.backups > 0));
        backup_rounds >= PATIENT_ROUNDS_MAX || rounds >= client.rounds_max()
    }
}

impl Client {
    /// How many bytes must be free before this connection may reserve `bytes`.
    fn needs(&self, bytes: usize) -> usize {
        match self.used.get() {
            0 if bytes <= self.memory.bytes_max / SMALL_PARTS => 0,
            0 => bytes,
            used => used + bytes + self.memory.bytes_max / 8,
        }
    }

    /// Whether the first waiting request has waited for at least `rounds` rounds.
    fn has_waited(&self, rounds: u32) -> bool {
        let waiting = self.waiting.borrow();
        let first = waiting.values().next();
        first.is_some_and(|first| first.since.elapsed() >= rounds * self.memory.round_time)
    }

    /// After how many rounds without a quarter of an answer this connection is closed.
    fn rounds_max(self: &Rc<Client>) -> u32 {
        let large = self.memory.bytes_max / LARGE_PARTS;
        let queue = self.memory.queue.borrow();
        let others = queue.values().take(OVERTAKEN_MAX).filter(|other| !Rc::ptr_eq(other, self));
        let harmed = others.filter(|other| other.used.get() <= large && other.has_waited(1));
        let rounds = harmed.map(|other| if other.used < self.used { 1 } else { ROUNDS_MAX });
        rounds.min().unwrap_or(PATIENT_ROUNDS_MAX)
    }

    /// Gives this connection its place in the queue, after its first waiting request or its memory has changed.
    fn line_up(self: &Rc<Client>) {
        let waiting = self.waiting.borrow();
        let place = waiting.first_key_value().map(|(&number, first)| {
            self.memory.least.update(|least| least.min(self.needs(first.bytes)));
            (self.used.get() > 0, number)
        });
        drop(waiting);
        let before = self.place.replace(place);
        if before == place {
            return;
        }
        let mut queue = self.memory.queue.borrow_mut();
        if let Some(before) = before {
            queue.remove(&before);
        }
        if let Some(place) = place {
            queue.insert(place, Rc::clone(self));
        }
    }

    /// Gives memory to the first waiting request, if there is enough. Otherwise returns what it needs.
    fn serve_first(self: &Rc<Client>) -> Option<usize> {
        let mut waiting = self.waiting.borrow_mut();
        let first = waiting.first_entry().expect("this connection is in the queue");
        let needs = self.needs(first.get().bytes);
        if needs > self.memory.free() {
            return Some(needs);
        }
        let Waiting { bytes, served, .. } = first.remove();
        drop(waiting);
        let held = Held::new(self, bytes);
        self.line_up();
        served.send(held).expect("a dropped request does not wait any more");
        None
    }
}

/// As all connections are connected with each other, this does not show them.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("used", &self.used).finish_non_exhaustive()
    }
}

/// Counts the bytes of a request that waits, and removes the request if it is dropped before it is served.
struct Waits<'a> {
    client: &'a Rc<Client>,
    number: u64,
    request_bytes: usize,
}

impl Waits<'_> {
    fn new(client: &Rc<Client>, request_bytes: usize) -> Result<Waits<'_>, Status> {
        let (own, all) = (&client.waiting_bytes, &client.memory.waiting_bytes);
        if own.get() + request_bytes > client.memory.waiting_bytes_max - all.get() {
            return Err(Status::TOO_MANY_REQUESTS);
        }
        own.set(own.get() + request_bytes);
        all.set(all.get() + request_bytes);
        Ok(Waits { client, number: client.memory.number(), request_bytes })
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        let &mut Waits { client, number, request_bytes } = self;
        for waiting_bytes in [&client.waiting_bytes, &client.memory.waiting_bytes] {
            waiting_bytes.set(waiting_bytes.get() - request_bytes);
        }
        let waited = client.waiting.borrow_mut().remove(&number);
        if waited.is_some() {
            client.line_up();
            client.memory.serve();
        }
    }
}

impl Held {
    /// Whether no memory was reserved.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.client.is_none()
    }

    fn new(client: &Rc<Client>, bytes: usize) -> Held {
        let (client, round, received) = (Some(Rc::clone(client)), Cell::new(0), Cell::new(0));
        let mut held = Held { client, bytes: 0, is_patient: false, round, received };
        held.resize(bytes);
        held
    }

    /// Changes the number of reserved bytes. It may exceed the limits, because an answer can be longer than expected.
    fn resize(&mut self, bytes: usize) {
        let Some(client) = &self.client else { return };
        let before = std::mem::replace(&mut self.bytes, bytes);
        for used in [&client.used, &client.memory.used] {
            used.set(used.get() + bytes - before);
        }
        if bytes < before {
            client.line_up();
            client.memory.serve();
        }
    }

    /// Grows the reservation to at least `bytes`, if the rule of this module allows that without waiting, and no other request
    /// waits. Returns whether so much is reserved.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        let Some(client) = self.client.as_ref().filter(|_| bytes > self.bytes) else { return true };
        let memory = &client.memory;
        let fits =
            memory.queue.borrow().is_empty() && client.needs(bytes - self.bytes) <= memory.free();
        if fits {
            self.resize(bytes);
        }
        fits
    }

    /// Grows the reservation to at least `bytes`. It is released while this waits, so that two cannot wait for each other.
    ///
    /// # Errors
    /// As [`Account::hold`].
    pub async fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        if !self.try_grow_to(bytes) {
            let (account, before) = (Account(self.client.clone()), self.bytes);
            *self = Held::default();
            *self = account.hold(bytes, before).await?;
        }
        Ok(())
    }

    /// Called when the answer is ready and is being sent. Sets its real length.
    #[must_use]
    pub fn sends(mut self, bytes: usize) -> Held {
        self.resize(bytes);
        self.taken();
        self
    }

    /// Called when a backup is being sent. It keeps no memory reserved: only a few backups are sent at the same time, and
    /// other requests of the connection must not wait for their end.
    #[must_use]
    pub fn sends_backup(mut self) -> Held {
        self.is_patient = true;
        self.sends(0)
    }

    /// Called when the client has received `bytes` more of the answer. A quarter of it is a part.
    pub fn received(&self, bytes: usize) {
        let received = self.received.get().saturating_add(bytes as u32);
        self.received.set(received);
        if 4 * received as usize >= self.bytes {
            self.received.set(0);
            self.taken();
        }
    }

    /// Called when the client has received a part of the answer.
    pub fn taken(&self) {
        let Some(client) = &self.client else { return };
        let round = client.round.get();
        let before = self.round.replace(round);
        if before != round {
            let mut sending = client.sending.borrow_mut();
            if before > 0 {
                *sending[(round - before) as usize].of(self) -= 1;
            }
            *sending[0].of(self) += 1;
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.resize(0);
        let round = self.round.get();
        if let Some(client) = self.client.take().filter(|_| round > 0) {
            let age = client.round.get() - round;
            *client.sending.borrow_mut()[age as usize].of(self) -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
