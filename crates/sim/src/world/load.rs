//! Load runs: clients write at full speed, while checkpoints are slow and members crash.

use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_wal::testing::Crash;
use pb::request_op::Request as Op;

use super::World;
use super::finish::EarlyStop;

const LOAD_MS: u64 = 10_000;

/// The unthrottled write rate, measured as the memory that the versions need.
const BYTES_PER_MS: i64 = 20_000;

/// Maximum duration of a checkpoint.
const BUILD_MS: u64 = 5_000;

const TICK_MS: u64 = 20;

impl World {
    pub(super) fn load(&mut self) -> Result<(), EarlyStop> {
        let has_large_values = self.members[0].sizes.suit_large_values();
        let mut built_at_ms = vec![None; self.members.len()];
        let mut credit = 0;
        while self.now_ms < LOAD_MS {
            self.now_ms += 1;
            credit = (credit + BYTES_PER_MS).min(BYTES_PER_MS);
            while credit > 0
                && let Some(client) = self.clients.iter().position(Option::is_none)
            {
                let request = self.large_write(has_large_values);
                credit -= self.written.pending(self.next, &request) as i64;
                self.send_request(client, request);
            }
            self.work_a_millisecond()?;
            for (member, built_at_ms) in built_at_ms.iter_mut().enumerate() {
                if !self.members[member].has_job() {
                    *built_at_ms = None;
                } else if *built_at_ms.get_or_insert(self.now_ms + self.random.below(BUILD_MS))
                    <= self.now_ms
                {
                    self.run_jobs(member, false);
                }
            }
            if self.plan.crashes && self.random.one_in(5000) {
                let member = self.any_member();
                self.crash(member, Crash::Kill);
            }
            if self.now_ms.is_multiple_of(500) {
                let compact =
                    Request::Compact { revision: self.written.latest().0, physical: false };
                if let Some(client) = self.clients.iter().position(Option::is_none) {
                    self.send_request(client, compact);
                }
                self.members.iter().try_for_each(|member| self.written.check(member))?;
            }
        }
        Ok(())
    }

    fn work_a_millisecond(&mut self) -> Result<(), EarlyStop> {
        if self.now_ms.is_multiple_of(TICK_MS) {
            self.tick_all(0);
        }
        for member in 0..self.members.len() {
            for core in 0..self.members[member].cores.len() {
                // The member may just have restarted with fewer cores.
                if let Some(disk) = self.members[member].disks.get_mut(core) {
                    disk.finish_all();
                }
                for _ in 0..12 {
                    if core < self.members[member].cores.len() {
                        self.run_core((member, core))?;
                    }
                }
            }
        }
        while !self.network.is_empty() {
            self.deliver_packet();
        }
        Ok(())
    }

    /// A write of one large value, or of many small ones.
    fn large_write(&mut self, has_large_value: bool) -> Request {
        let mut put = |bytes| {
            let key = format!("{}", self.random.below(if has_large_value { 8 } else { 2000 }));
            pb::PutRequest {
                key: key.into(),
                value: Bytes::from(vec![7; bytes]),
                ..Default::default()
            }
        };
        if has_large_value {
            return Request::Put(put(200_000));
        }
        let mut keys = std::collections::BTreeSet::new();
        let puts = (0..500).map(|_| put(1)).filter(|put| keys.insert(put.key.clone()));
        let op = |put| pb::RequestOp { request: Some(Op::RequestPut(put)) };
        Request::Txn(pb::TxnRequest { success: puts.map(op).collect(), ..Default::default() })
    }
}
