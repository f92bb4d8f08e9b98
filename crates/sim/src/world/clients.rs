//! Client and operator actions in the simulated cluster.

use cored_engine::Input;
use cored_engine::request::{Error, Reply, Request, RequestId};
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use cored_store::txn::{Allowance, TxnError};
use cored_store::types::{KeyRange, Revision};

use super::settings::Settings;
use super::{CoreIndex, World};
use crate::statistics::Name;
use crate::trace::{Actor, Brief};
use crate::{client, slices};

/// Clients send no further request while this many have no response, even after a timeout.
const PENDING_MAX: usize = 40;

const BURST_MAX: u64 = 8;

/// About two rows.
const SMALL_ALLOWANCE_BYTES: usize = 256;

/// Whether the client's member has reserved little for this write, as it does under load.
fn has_small_allowance(id: u64, request: &Request) -> bool {
    id.is_multiple_of(4) && matches!(request, Request::Txn(_) | Request::DeleteRange(_))
}

impl World {
    pub(super) fn client_acts(&mut self) {
        let member = self.any_member();
        self.client_acts_at(member);
    }

    pub(super) fn send_burst(&mut self, member: usize) {
        (0..2 + self.random.below(BURST_MAX - 1)).for_each(|_| self.client_acts_at(member));
    }

    fn client_acts_at(&mut self, member: usize) {
        let client = self.random.index(self.clients.len());
        // Clients time out, so that a paused member cannot block them all.
        let times_out = self.faults.is_injecting && self.pending.len() < PENDING_MAX;
        if self.clients[client].is_some() && !(times_out && self.is_due(self.settings.patience)) {
            return;
        }
        let mut request = self.any_request();
        if let Request::Range(range) = &mut request {
            range.serializable = self.settings.has_serializable_reads && self.random.one_in(3);
        }
        let Some(request) = self.route_request(request) else { return };
        let place = (member, self.random.index(self.members[member].cores.len()));
        if self.is_down(member) {
            return;
        }
        if let Request::Range(range) = &request
            && self.is_due(self.settings.slice_period)
        {
            return self.send_slice(place, client, range.clone());
        }
        // A standby takes its users from the source.
        let has_users = self.has_taken_over();
        let auth = &self.members[place.0].cores[place.1].engine.control().auth;
        let change = has_users.then(|| self.users.change(self.next, auth)).flatten();
        self.send_request_to(place, client, change.unwrap_or(request));
    }

    /// Reads a part of `range` at the revision that the member has pinned, or at a new one.
    fn send_slice(&mut self, place: CoreIndex, client: usize, range: pb::RangeRequest) {
        let is_empty = KeyRange::from_request(&range.key, &range.range_end).is_empty();
        let is_open = self.members[place.0].cores[place.1].is_open;
        if is_empty || !is_open || !self.faults.is_injecting || !self.is_checked() {
            return;
        }
        let member = &mut self.members[place.0];
        if member.pin.is_none() || self.random.one_in(8) {
            let engine = &member.cores[place.1].engine;
            let current = engine.position().revision;
            let oldest = engine.control().compacted.max(Revision::FIRST).min(current);
            let at = Revision(current.0 - self.random.below(4) as i64).max(oldest);
            member.pin = member.order.pins().pin(at);
        }
        let Some(pin) = member.pin.clone() else { return };
        let Ok(rows) = self.invariants.history.states().at(*pin) else { return };
        let request = slices::request(&mut self.random, range, *pin, rows);
        let id = self.send_request_to(place, client, request);
        self.pins.insert(id, pin);
    }

    /// A request of the workload. The seed makes some kinds rarer, so that the others collide more.
    pub(super) fn any_request(&mut self) -> Request {
        let Settings { kinds_seed, request_skew, .. } = self.settings;
        let latest = self.checker.highest_seen().0;
        let values = client::Values { kind: self.settings.values, serial: self.next };
        loop {
            let request = client::request(&mut self.random, self.workload, values, latest);
            let rarity = Name::of(&request, 1).random(kinds_seed).below(request_skew + 1);
            if self.random.one_in(1 << rarity) {
                return request;
            }
        }
    }

    pub(super) fn send_request(&mut self, client: usize, request: Request) {
        let place = self.any_core();
        self.send_request_to(place, client, request);
    }

    pub(super) fn send_request_to(
        &mut self,
        place: CoreIndex,
        client: usize,
        request: Request,
    ) -> u64 {
        let id = self.next;
        self.next += 1;
        let shown = Brief(&request);
        let core = &self.members[place.0].cores[place.1];
        let who = core.who;
        let number = core.requests.len() + 1;
        let what = format_args!("asks {who}, request {id} (#{number} there): {shown}");
        self.log(Actor::Client(client), what);
        self.checker.on_request(id, request.clone(), self.now_ms);
        // Higher client numbers belong to replicators.
        if let Some(waits) = self.clients.get_mut(client) {
            *waits = Some(id);
        }
        self.pending.insert(id, (client, place));
        let auth = &self.members[place.0].cores[place.1].engine.control().auth;
        self.restarts.pending(id, place.0, &request, auth);
        let permit = self.users.permit(id, &request, auth);
        let mut request_id = RequestId::new(id, permit);
        if has_small_allowance(id, &request) {
            request_id.allowance = Allowance::small(SMALL_ALLOWANCE_BYTES);
        }
        self.record_request(place, request_id, &request);
        self.members[place.0].cores[place.1].request(request_id, request);
        id
    }

    pub(super) fn has_exceeded_allowance(&self, id: u64, reply: &Result<Reply, Error>) -> bool {
        use TxnError::{RecordTooLarge, ResponseTooLarge, TooMuchWork};
        let Some(request) = self.checker.request(id) else { return false };
        let has_exceeded = match reply {
            Err(Error::Rejected(ResponseTooLarge | TooMuchWork)) => true,
            Err(Error::Rejected(RecordTooLarge)) => request.kept_values() > 0,
            _ => false,
        };
        has_exceeded && has_small_allowance(id, request)
    }

    pub(super) fn move_a_range(&mut self) {
        let bound = |random: &mut Random| {
            let at = random.index(client::KEYS.len() + 1);
            client::KEYS.get(at).map(|key| key.as_bytes().to_vec())
        };
        let start = bound(&mut self.random).unwrap_or_default();
        let end = bound(&mut self.random).filter(|end| *end > start);
        let range = KeyRange { start, end };
        let to = self.any_lane();
        let (member, _) = self.fault_target();
        let who = Actor::Member(self.members[member].id);
        self.log(who, format_args!("is told to move {} to lane {}", Brief(&range), to.0));
        self.input((member, 0), Input::Move { range, to });
    }
}
