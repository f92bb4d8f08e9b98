use std::sync::Arc;

use ::raft::eraftpb::{Entry, MessageType};
use bytes::{Bytes, BytesMut};
use cored_proto::authpb::{Permission, UserAddOptions};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use cored_random::Random;
use cored_store::auth::{AuthError, Command, ForbiddenKeys, Hash, IssuedToken, Permit, Principal};
use cored_store::redo::{ArchiverReport, Configuration};
use cored_store::txn::TxnError;
use cored_store::types::Position;
use cored_store::types::{CoreId, KeyRange, LaneId, LeaseId, Revision};

use super::raft::KINDS;
use super::*;
use crate::request::{HashReply, MemberChange, Request, TimeToLiveReply};

const FROM: u64 = 7;
const TO: u64 = u64::MAX;

/// Generates random messages.
struct Generator(Random);

impl Generator {
    /// A random number of random bit length.
    fn number(&mut self) -> u64 {
        let bits = self.0.below(64);
        self.0.number() >> bits
    }

    fn signed(&mut self) -> i64 {
        self.number() as i64
    }

    fn flag(&mut self) -> bool {
        self.0.one_in(2)
    }

    fn bytes(&mut self) -> Bytes {
        let len = self.0.below(1 << self.0.clone().below(9));
        (0..len).map(|_| self.0.number() as u8).collect()
    }

    /// A unique key.
    fn key(&mut self) -> Bytes {
        self.0.number().to_le_bytes().to_vec().into()
    }

    fn many<T>(&mut self, mut one: impl FnMut(&mut Generator) -> T) -> Vec<T> {
        (0..self.0.below(4)).map(|_| one(self)).collect()
    }

    fn cut(&mut self) -> Cut {
        Cut { index: self.number(), term: self.number() }
    }

    fn committed(&mut self) -> CommittedEntry {
        CommittedEntry { index: self.number(), term: self.number(), data: self.bytes() }
    }

    fn raft(&mut self) -> RaftMessage {
        let entry = |any: &mut Generator| {
            let CommittedEntry { index, term, data } = any.committed();
            Entry { index, term, data, ..Entry::default() }
        };
        RaftMessage {
            msg_type: KINDS[self.0.index(KINDS.len())],
            from: FROM,
            to: TO,
            term: self.number(),
            log_term: self.number(),
            index: self.number(),
            commit: self.number(),
            commit_term: self.number(),
            request_snapshot: self.number(),
            reject: self.flag(),
            reject_hint: self.number(),
            deprecated_priority: self.number(),
            priority: self.signed(),
            context: self.bytes(),
            entries: self.many(entry).into(),
            ..RaftMessage::default()
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let (key, value, lease) = (self.key(), self.bytes(), self.signed());
        pb::PutRequest { key, value, lease, prev_kv: self.flag(), ..Default::default() }
    }

    fn request(&mut self) -> Request {
        match self.0.below(25) {
            0 => Request::Range(pb::RangeRequest { key: self.key(), ..Default::default() }),
            1 => Request::Put(self.put()),
            2 => {
                let (key, range_end) = (self.key(), self.bytes());
                Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: true })
            }
            3 => {
                let put = |any: &mut Generator| {
                    let put = pb::request_op::Request::RequestPut(any.put());
                    pb::RequestOp { request: Some(put) }
                };
                Request::Txn(pb::TxnRequest { success: self.many(put), ..Default::default() })
            }
            4 => Request::Compact { revision: self.signed(), physical: self.flag() },
            5 => Request::LeaseGrant {
                id: LeaseId(self.signed() | 1),
                ttl_s: 1 + self.0.below(99) as i64,
                user: None,
            },
            6 => Request::LeaseRevoke { id: LeaseId(self.signed()), forbidden: self.forbidden() },
            7 => Request::LeaseKeepAlive { ids: self.many(|any| LeaseId(any.signed())) },
            8 => Request::LeaseTimeToLive { id: LeaseId(self.signed()), keys: self.flag() },
            9 => Request::LeaseLeases,
            10 if self.flag() => Request::HashContent { revision: self.signed() },
            10 => Request::HashKv { revision: self.signed() },
            11 => Request::Hash,
            12 => {
                Request::Alarm(pb::AlarmRequest { member_id: self.number(), ..Default::default() })
            }
            13 => Request::Checkpoint,
            16 => Request::Members(MemberChange::Add(self.member())),
            17 => Request::Members(MemberChange::Remove(self.number())),
            18 => Request::Members(MemberChange::Promote(self.number())),
            19 => {
                let pb::Member { id, peer_ur_ls, .. } = self.member();
                let member = pb::Member { id, peer_ur_ls, ..Default::default() };
                Request::Members(MemberChange::Update(member))
            }
            14 => Request::Status,
            15 => Request::Publish(self.member()),
            20 => Request::CheckLeaseKeys {
                leases: self.flag().then(|| self.many(|any| LeaseId(any.signed()))),
                forbidden: self.forbidden(),
            },
            21 => {
                let principal =
                    Principal { user: self.number().to_string().into(), revision: self.number() };
                let by = self.flag().then_some(principal);
                Request::Auth { by, command: self.command() }
            }
            22 => Request::Downgrade { to: self.flag().then_some(Release::OWN) },
            23 => {
                let report = ArchiverReport { received_ms: self.number(), behind_s: self.number() };
                Request::Archiver(self.flag().then_some(report))
            }
            _ => Request::ReadIndex,
        }
    }

    fn forbidden(&mut self) -> Arc<ForbiddenKeys> {
        let range = |any: &mut Generator| {
            let (start, end) = (any.bytes().to_vec(), any.bytes().to_vec());
            KeyRange { start, end: any.flag().then_some(end) }
        };
        Arc::new(ForbiddenKeys { ranges: self.many(range), why: AuthError::UserEmpty })
    }

    fn command(&mut self) -> Command {
        let name = self.number().to_string();
        let password = Hash(self.bytes());
        let permission = Permission { perm_type: 2, key: self.bytes(), range_end: self.bytes() };
        let options = UserAddOptions { no_password: true };
        match self.0.below(11) {
            0 => Command::Enable,
            1 => Command::Disable,
            2 => Command::UserAdd { name, password, options: self.flag().then_some(options) },
            3 => Command::UserDelete { name },
            4 => Command::UserChangePassword { name, password: self.flag().then_some(password) },
            5 => Command::UserGrantRole { user: name, role: "r".to_owned() },
            6 => Command::UserRevokeRole { user: name, role: "r".to_owned() },
            7 => Command::RoleAdd { name },
            8 => Command::RoleDelete { name },
            9 => Command::RoleGrantPermission {
                role: name,
                permission: self.flag().then_some(permission),
            },
            _ => {
                let Permission { key, range_end, .. } = permission;
                Command::RoleRevokePermission { role: name, key, range_end }
            }
        }
    }

    fn member(&mut self) -> pb::Member {
        let url = |any: &mut Generator| format!("http://m{}:2380", any.number());
        let (id, peer_ur_ls) = (self.number() | 1, self.many(url));
        pb::Member { id, peer_ur_ls, is_learner: self.flag(), ..Default::default() }
    }

    fn alarms(&mut self) -> Vec<pb::AlarmMember> {
        self.many(|any| pb::AlarmMember { member_id: any.number(), alarm: 1 })
    }

    fn reply(&mut self) -> ReplyBody {
        match self.0.below(13) {
            0 => ReplyBody::Range(RangeReply {
                kvs: BytesMut::from(&self.bytes()[..]),
                more: self.flag(),
                count: self.signed(),
            }),
            1 => {
                let prev_kv = KeyValue { key: self.bytes(), ..Default::default() };
                ReplyBody::Put(pb::PutResponse { prev_kv: Some(prev_kv), ..Default::default() })
            }
            2 => {
                let deleted = self.signed();
                ReplyBody::DeleteRange(pb::DeleteRangeResponse { deleted, ..Default::default() })
            }
            3 => ReplyBody::Txn(pb::TxnResponse { succeeded: self.flag(), ..Default::default() }),
            4 => ReplyBody::Done,
            5 => ReplyBody::Ttl(self.signed()),
            6 => ReplyBody::Ttls(self.many(Generator::signed)),
            7 => ReplyBody::TimeToLive(TimeToLiveReply {
                ttl_s: self.signed(),
                granted_s: -1,
                keys: self.many(Generator::bytes),
            }),
            8 => ReplyBody::Leases(self.many(|any| LeaseId(any.signed()))),
            9 => ReplyBody::Hash(HashReply {
                hash: self.number() as u32,
                compact_revision: -1,
                hash_revision: self.signed(),
            }),
            10 => ReplyBody::Alarms(self.alarms()),
            11 => ReplyBody::Members(self.many(Generator::member)),
            _ => ReplyBody::Status(StatusReply {
                db_bytes: self.signed(),
                db_in_use_bytes: self.signed(),
                raft_term: self.number(),
                history_end: HistoryEnd::Unknown,
                raft_applied_index: self.number(),
                leader: self.number(),
                has_newer_formats: self.flag(),
                is_disk_full: self.flag(),
                alarms: self.alarms(),
                members: self.many(Generator::member),
            }),
        }
    }

    fn reply_or_error(&mut self) -> Result<Reply, Error> {
        match self.0.below(8) {
            0 => Err(Error::Rejected(TxnError::Compacted)),
            1 => Err(Error::LeaseExists),
            2 => Err(Error::Timeout),
            _ => Ok(Reply { revision: Revision(self.signed()), body: self.reply() }),
        }
    }

    fn request_id(&mut self) -> RequestId {
        let bits = self.number();
        RequestId {
            number: bits & !(u64::from(Allowance::CODE_MASK) << ALLOWANCE_SHIFT),
            permit: Permit::from_number(self.number()),
            allowance: Allowance::from_code((bits >> ALLOWANCE_SHIFT) as u8),
        }
    }

    fn message(&mut self) -> PeerMessage {
        let lane = LaneId(self.0.number() as u16);
        let requester = RemoteOrigin {
            session: self.0.number(),
            core: CoreId(self.0.number() as u16),
            id: self.request_id(),
        };
        match self.0.below(13) {
            0 => PeerMessage::Raft(lane, self.raft()),
            1 => {
                let (term, commit, last) = (self.number(), self.number(), self.cut());
                PeerMessage::FetchEntries { lane, term, commit, last }
            }
            2 => PeerMessage::SendEntries {
                lane,
                term: self.number(),
                previous: self.cut(),
                entries: self.many(Generator::committed),
                last: self.cut(),
            },
            3 => PeerMessage::Frontier(Frontier {
                epoch: self.number(),
                at: Position { revision: Revision(self.signed()), others: self.number() },
                commits: self.many(Generator::number).into(),
                replicated: self.many(Generator::number).into(),
            }),
            4 => PeerMessage::NeedsCheckpoint { lane, kept: self.number() },
            6 => PeerMessage::Members(Arc::new(Configuration {
                version: self.number(),
                members: vec![pb::Member { is_learner: false, ..self.member() }],
                joining: self.many(|any| any.number() & !1),
                directory_ids: self.many(|any| (any.number(), any.number())).into_iter().collect(),
                incarnation: 7,
            })),
            5 => PeerMessage::Forward { requester, request: self.request() },
            7 => PeerMessage::Token(IssuedToken {
                token: self.number().to_string(),
                user: self.number().to_string().into(),
                since: self.number(),
            }),
            8 => PeerMessage::Ping(self.number()),
            9 if self.flag() => {
                PeerMessage::Priority { priority: self.number(), chosen_ms: self.number() }
            }
            9 => PeerMessage::Pong(self.number()),
            10 if self.flag() => PeerMessage::Quota(self.signed()),
            10 => PeerMessage::Space {
                is_disk_full: self.flag(),
                is_memory_full: self.flag(),
                index_bytes_max: self.number(),
            },
            11 => PeerMessage::Load {
                load: Load { operations: self.number(), keys: self.many(Generator::bytes) },
                busy_us: self.number(),
            },
            _ => PeerMessage::Reply {
                requester,
                reply: self.reply_or_error(),
                others: self.number(),
            },
        }
    }
}

fn decoded(frame: &[u8]) -> Result<Vec<PeerMessage>, DecodeError> {
    let mut messages = Vec::new();
    let keep = |message| {
        messages.push(message);
        Ok(())
    };
    decode(frame, FROM, TO, keep).map(|()| messages)
}

#[test]
fn messages_round_trip() {
    for seed in 0..3000 {
        let mut any = Generator(Random::new(seed));
        let sent = any.many(Generator::message);
        let mut frame = Vec::new();
        sent.iter().for_each(|message| encode(&mut frame, message, Release::OWN));
        let arrived = decoded(&frame).expect("well-formed");
        assert_eq!(format!("{arrived:?}"), format!("{sent:?}"), "seed {seed}");
        for pair in arrived.iter().zip(&sent) {
            // `Debug` omits some fields of a Raft message.
            if let (PeerMessage::Raft(_, arrived), PeerMessage::Raft(_, sent)) = pair {
                assert_eq!(arrived, sent, "seed {seed}");
            }
            // `Debug` omits password hashes.
            if let (
                PeerMessage::Forward { request: arrived, .. },
                PeerMessage::Forward { request: sent, .. },
            ) = pair
            {
                assert_eq!(arrived, sent, "seed {seed}");
            }
        }
    }
}

#[test]
fn every_error_round_trips() {
    for number in 1..=Release::OWN.latest(ERRORS) {
        // The zeros are for errors that have fields.
        let input = [number, 0, 0, 0, 0, 0, 0];
        let reply = outcome::get(&mut Reader::new(&input));
        let error = reply.expect("all numbers are used").expect_err("an error code");
        let mut bytes = Vec::new();
        outcome::put(&Err(error), &mut bytes);
        assert_eq!(bytes, input[..bytes.len().max(1)], "{error}");
    }
}

#[test]
fn local_raft_messages_are_not_sent() {
    let hup = RaftMessage { msg_type: MessageType::MsgHup, ..RaftMessage::default() };
    let mut frame = Vec::new();
    encode(&mut frame, &PeerMessage::Raft(LaneId(0), hup), Release::OWN);
    assert!(frame.is_empty());
}

#[test]
fn a_truncated_message_is_malformed() {
    for seed in 0..500 {
        let message = Generator(Random::new(seed)).message();
        let mut frame = Vec::new();
        encode(&mut frame, &message, Release::OWN);
        for len in 1..frame.len() {
            assert!(decoded(&frame[..len]).is_err(), "seed {seed}: {len} bytes of {message:?}");
        }
    }
}

#[test]
fn decoding_garbage_never_panics() {
    for seed in 0..20_000 {
        let mut any = Generator(Random::new(seed));
        let mut frame = Vec::new();
        if seed % 2 == 0 {
            frame.extend_from_slice(&any.bytes());
        } else {
            encode(&mut frame, &any.message(), Release::OWN);
            let at = any.0.index(frame.len());
            frame[at] = any.0.number() as u8;
        }
        drop(decoded(&frame));
    }
    // A list that claims more items than fit in memory.
    let claims = [3, 0, 1, 1, 1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
    assert!(decoded(&claims).is_err());
}
