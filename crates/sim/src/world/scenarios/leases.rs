//! A scenario without faults in which one tenant's slow transactions hold latches, while another
//! tenant renews and revokes its leases.

use std::sync::Arc;

use bytes::Bytes;
use cored_engine::Input;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::ForbiddenKeys;
use cored_store::types::{KeyRange, LeaseId};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use crate::users::Users;
use crate::world::World;
use crate::world::finish::EarlyStop;

/// The lease that is renewed. Its TTL is the shortest that a member grants.
const RENEWED: LeaseId = LeaseId(1);
const TTL_S: i64 = 2;

/// The slow tenant's lease, which is revoked while its key is latched.
const BLOCKED: LeaseId = LeaseId(2);

/// The other tenant's second lease, which is revoked right after [`BLOCKED`].
const REVOKED: LeaseId = LeaseId(3);

/// The slow tenant has the keys below this one.
const TENANT_END: &[u8] = b"n";

/// The clients that renew and revoke. All others belong to the slow tenant.
const RENEWER: usize = 0;
const REVOKER: usize = 1;
const BLOCKED_REVOKER: usize = 2;

const TICK_MS: u64 = 100;
const TICKS: u64 = 60;

/// The interval of renewals, and also the time that a read of values takes. That is too short to
/// count as a stalled disk.
const PERIOD_TICKS: u64 = 5;

impl World {
    /// A lease that is renewed in time never ends, whatever other clients do. In the first half,
    /// they only keep their own keys latched while ranges move, which must not delay the revocation
    /// of another lease either. In the second half, they also send random requests.
    pub(in crate::world) fn renew_beside_slow_clients(&mut self) -> Result<(), EarlyStop> {
        self.calm_down();
        self.be_idle()?;
        self.prepare_tenants()?;
        for tick in 0..TICKS {
            let is_due = tick % PERIOD_TICKS == 0;
            if is_due {
                if self.clients[RENEWER].is_some() {
                    return Err(self.stuck("a renewal waits for other clients").into());
                }
                self.send_renewal();
            }
            match tick {
                12 => self.send_authorized(BLOCKED_REVOKER, revoke(BLOCKED)),
                14 => self.send_authorized(REVOKER, revoke(REVOKED)),
                18 if self.clients[REVOKER].is_some() => {
                    return Err(self.stuck("a revocation waits for another tenant").into());
                }
                _ => {}
            }
            self.send_slow_requests(tick > TICKS / 2);
            if self.random.one_in(3) {
                self.move_a_range();
            }
            self.work_in_no_time()?;
            if is_due {
                self.finish_reads_so_far();
                self.work_in_no_time()?;
            }
            self.tick_all(TICK_MS);
        }
        let mut leaders = self.leaders().map(|at| self.members[at].cores[0].engine.control());
        if !leaders.any(|control| control.leases.contains(RENEWED)) {
            return Err(self.stuck("a lease that was renewed in time has ended").into());
        }
        Ok(())
    }

    /// Grants the leases, and has the slow tenant's values on the disk and in two shards.
    fn prepare_tenants(&mut self) -> Result<(), EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let range = KeyRange { start: b"c".to_vec(), end: Some(b"d".to_vec()) };
        let to = self.any_lane();
        self.input((leader, 0), Input::Move { range, to });
        let grant = |id, ttl_s| Request::LeaseGrant { id, ttl_s, user: None };
        let put = |key: &'static str, LeaseId(lease)| {
            let value = vec![b'v'; 500].into();
            Request::Put(pb::PutRequest { key: key.into(), value, lease, ..Default::default() })
        };
        let mut requests = Vec::from([RENEWED, BLOCKED, REVOKED].map(revoke));
        requests.extend([grant(BLOCKED, 600), grant(REVOKED, 600)]);
        requests.extend([put("a", BLOCKED), put("c", LeaseId::NONE), put("x", REVOKED)]);
        requests.push(Request::Checkpoint);
        for request in requests {
            self.send_authorized(RENEWER, request);
            self.run_until_idle()?;
        }
        self.send_authorized(RENEWER, grant(RENEWED, TTL_S));
        self.run_until_idle()?;
        self.members.iter_mut().for_each(|member| member.reads_stalled = true);
        Ok(())
    }

    /// Sends a request with a current permit. A member retries one with an outdated permit immediately.
    fn send_authorized(&mut self, client: usize, request: Request) {
        if Users::may_be_outdated(self.next) {
            self.next += 1;
        }
        self.send_request(client, request);
    }

    fn send_renewal(&mut self) {
        let ids = vec![RENEWED];
        if self.random.one_in(4) {
            return self.send_authorized(RENEWER, Request::LeaseKeepAlive { ids });
        }
        // No client writes these keys.
        let ranges = vec![KeyRange { start: b"~".to_vec(), end: None }];
        let forbidden = Arc::new(ForbiddenKeys { ranges, ..Default::default() });
        self.send_authorized(RENEWER, Request::CheckedKeepAlive { ids, forbidden });
    }

    /// Gives each idle client of the slow tenant a request.
    fn send_slow_requests(&mut self, may_be_any: bool) {
        for client in BLOCKED_REVOKER + 1..self.clients.len().min(10) {
            if self.clients[client].is_some() {
                continue;
            }
            let request = match self.any_request() {
                Request::LeaseRevoke { id: RENEWED, .. } => slow_transaction(),
                request if may_be_any && self.random.coin() => request,
                _ => slow_transaction(),
            };
            self.send_request(client, request);
        }
    }

    /// Does all work that needs neither a timer nor a stalled read. Time then passes only while a
    /// request waits for one of those.
    fn work_in_no_time(&mut self) -> Result<(), EarlyStop> {
        for _ in 0..1_000_000 {
            if !self.work()? && self.members.iter().all(|member| !member.has_job()) {
                return Ok(());
            }
        }
        Err(self.stuck("the work never ends").into())
    }

    fn finish_reads_so_far(&mut self) {
        for member in self.present() {
            for core in 0..self.members[member].cores.len() {
                while !self.members[member].cores[core].reads.is_empty() {
                    self.finish_read((member, core));
                }
            }
        }
    }
}

fn revoke(id: LeaseId) -> Request {
    Request::LeaseRevoke { id, forbidden: Arc::default() }
}

/// Compares all values of the slow tenant, and writes one of its keys.
fn slow_transaction() -> Request {
    let compare = pb::Compare {
        key: Bytes::from_static(b"a"),
        range_end: Bytes::from_static(TENANT_END),
        target: CompareTarget::Value as i32,
        result: CompareResult::NotEqual as i32,
        target_union: Some(TargetUnion::Value(vec![b'w'; 500].into())),
    };
    let put = pb::PutRequest { key: Bytes::from_static(b"b"), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    Request::Txn(pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() })
}
