//! Golden traces: each script in `scripts/` runs a cluster of real engines, and shows every
//! message, log write and response. `README.md` explains the notation.
//!
//! To regenerate them: `UPDATE_GOLDENFILES=1 cargo test -p cored-engine --test traces`.

mod cluster;
mod member;
mod notation;

use std::error::Error;

use bytes::Bytes;
use cored_engine::Input;
use cored_engine::request::{Import, MemberChange, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::limits::Limits;
use cored_store::redo::{Change, Chunks, Write};
use cored_store::types::{KeyRange, LaneId, LeaseId, Revision};
use pb::compare::{CompareTarget, TargetUnion};

use cluster::Cluster;

/// Requests go to core 0 of the member given by `at=`, or of member 1.
#[derive(goldenscript::Command)]
pub enum Command {
    /// `cluster 2 1 1 lanes=2` starts three members, the first with two cores.
    Cluster(Vec<u16>, #[arg(key = "lanes")] u16, #[arg(key = "standby", optional)] bool),
    /// Lets 100 ms pass, or a multiple.
    Tick(Option<u64>),
    /// Ticks until this member leads.
    AwaitLeader(u64),
    /// Lets this many seconds pass, and shows only the new leaders.
    Leaders(u64),
    /// Restarts all members with these priorities.
    Priorities(Vec<u64>),
    /// An operator asks the first member to transfer its leadership to the second.
    MoveLeader(u64, u64),
    Kill(u64),
    /// Restarts a member, or starts one that was added.
    Start(u64),
    /// Loses a member's messages from now on: all to and from it, or those that it sends in a lane.
    Disconnect(u64, #[arg(key = "lane")] Option<u16>),
    Reconnect,
    /// Makes a member step down in one lane.
    Lose(u64, #[arg(key = "lane")] u16),
    /// Moves the keys from this one on to another lane.
    Move(String, #[arg(key = "lane")] u16),
    /// Shows each member's role, position and keys.
    Status,
    Put(String, String, #[arg(key = "lease", optional)] i64, #[arg(key = "at")] Option<u64>),
    /// Puts a value of this many KiB.
    PutLarge(String, usize),
    Get(String, #[arg(key = "at")] Option<u64>),
    /// `txn a 1 x 2` puts x=2 if a is 1.
    Txn(String, String, String, String),
    Grant(i64, #[arg(key = "ttl")] i64),
    Checkpoint(#[arg(key = "at")] Option<u64>),
    Add(u64),
    Remove(u64),
    /// `import 2 a b` imports revisions 2 and 3, which create the keys a and b.
    Import(i64, #[arg(optional)] Vec<String>, #[arg(key = "last", optional)] bool),
}

impl goldenscript::Runner for Cluster {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        match *command {
            Command::Cluster(ref cores, lanes, is_standby) => self.found(cores, lanes, is_standby),
            Command::Tick(ticks) => (0..ticks.unwrap_or(1)).for_each(|_| self.tick()),
            Command::AwaitLeader(member) => self.await_leader(member),
            Command::Leaders(seconds) => return Ok(self.show_leaders(seconds)),
            Command::Priorities(ref priorities) => {
                for (id, priority) in (1..).zip(priorities) {
                    self.member(id).priority = *priority;
                    self.kill(id);
                    self.start(id);
                }
            }
            Command::MoveLeader(from, to) => {
                let member = self.member(from);
                member.order.leader().choose(to);
                member.order.leader().hand_to(Some(to));
                member.cores[0].is_woken = true;
            }
            Command::Kill(member) => self.kill(member),
            Command::Start(member) => self.start(member),
            Command::Disconnect(member, lane) => self.disconnected.push((member, lane.map(LaneId))),
            Command::Reconnect => self.disconnected.clear(),
            Command::Lose(member, lane) => self.member(member).lose(LaneId(lane)),
            Command::Move(ref start, lane) => {
                let range = KeyRange { start: start.clone().into(), end: None };
                self.member(1).input(Input::Move { range, to: LaneId(lane) });
            }
            Command::Status => return Ok(self.status()),
            Command::Put(.., at) | Command::Get(_, at) | Command::Checkpoint(at) => {
                self.request(at.unwrap_or(1), request(command, 0));
            }
            _ => {
                let epoch = self.member(1).order.epoch();
                self.request(1, request(command, epoch));
            }
        }
        Ok(self.run_until_idle())
    }
}

fn request(command: &Command, epoch: u64) -> Request {
    let bytes = |text: &String| Bytes::from(text.clone());
    let put =
        |key, value| pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() };
    match command {
        Command::Put(key, value, lease, _) => {
            Request::Put(pb::PutRequest { lease: *lease, ..put(key, value) })
        }
        Command::PutLarge(key, kib) => {
            let value = vec![b'v'; kib << 10].into();
            Request::Put(pb::PutRequest { key: bytes(key), value, ..Default::default() })
        }
        Command::Get(key, _) => {
            Request::Range(pb::RangeRequest { key: bytes(key), ..Default::default() })
        }
        Command::Txn(compared, expected, key, value) => {
            let compare = pb::Compare {
                key: bytes(compared),
                target: CompareTarget::Value as i32,
                target_union: Some(TargetUnion::Value(bytes(expected))),
                ..Default::default()
            };
            let request = Some(pb::request_op::Request::RequestPut(put(key, value)));
            let (compare, success) = (vec![compare], vec![pb::RequestOp { request }]);
            Request::Txn(pb::TxnRequest { compare, success, failure: Vec::new() })
        }
        Command::Grant(id, ttl_s) => {
            Request::LeaseGrant { id: LeaseId(*id), ttl_s: *ttl_s, user: None }
        }
        Command::Checkpoint(_) => Request::Checkpoint,
        Command::Add(id) => {
            Request::Members(MemberChange::Add(pb::Member { id: *id, ..Default::default() }))
        }
        Command::Remove(id) => Request::Members(MemberChange::Remove(*id)),
        Command::Import(first, keys, is_last) => {
            let revisions = (*first..).map(Revision).zip(keys).map(|(create, key)| {
                let change =
                    Change::Put { value: "1".into(), create, version: 1, lease: LeaseId::NONE };
                Chunks::of(vec![Write { key: bytes(key), change }], &Limits::SERVER)
            });
            let (first, revisions, is_last) = (Revision(*first), revisions.collect(), *is_last);
            Request::Import(Box::new(Import {
                epoch,
                first,
                revisions,
                is_last,
                ..Import::default()
            }))
        }
        _ => unreachable!("it is not a request"),
    }
}

macro_rules! scripts {
    ($($name:ident),*) => {$(
        #[test]
        fn $name() -> std::io::Result<()> {
            let path = concat!("tests/traces/scripts/", stringify!($name), ".txt");
            goldenscript::run(&mut Cluster::default(), path)
        }
    )*};
}

scripts! {
    election, epoch_change, step_down, lease_expiry, cross_shard_transaction, checkpoint, catch_up,
short_restart,
    range_move, member_replacement, takeover, priority
}
