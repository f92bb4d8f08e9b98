//! The objects of one Kubernetes resource, and the requests with which API servers write them.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use cored_client::frame;
use cored_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse, request_op,
};
use cored_random::Random;
use prost::Message as _;

use crate::client::{CallError, Caller, Connection, Rpc};
use crate::invocation::Invocation;
use crate::keyspace::KeyNames;
use crate::tag::write_tag;
use crate::watch::Goal;
use crate::workload::{ResponseSummary, found_revision, if_unchanged};

/// The digits after a resource's prefix. Real names are about this long.
const NAME_BYTES: usize = 24;

/// A prime that is larger than any number of objects. Its multiples visit all objects, in an order
/// that is unrelated to their names.
const STRIDE: u64 = 2_654_435_761;

/// A transaction of the initial fill has this many objects, unless they exceed `FILL_BYTES`.
const FILL_OBJECTS: usize = 100;
const FILL_BYTES: usize = 512 << 10;

#[derive(Debug)]
pub(super) struct Resource {
    /// One for each API server.
    connections: Vec<Rc<Connection>>,
    names: KeyNames,
    value: Vec<u8>,
    /// Each object's latest known revision, or 0 if it is deleted.
    revisions: RefCell<Vec<i64>>,
    /// The object that `next_object` has returned last.
    cursor: Cell<u64>,
    /// What the resource's watchers must receive.
    pub(super) written: Cell<Goal>,
}

impl Resource {
    pub(super) fn new(
        connections: Vec<Rc<Connection>>,
        prefix: &str,
        objects: u64,
        value_bytes: usize,
    ) -> Resource {
        let mut random = Random::new(objects);
        Resource {
            connections,
            names: KeyNames::new(prefix, prefix.len() + NAME_BYTES, objects).expect("any u64 fits"),
            value: (0..value_bytes).map(|_| b'a' + random.scaled(26) as u8).collect(),
            revisions: RefCell::new(vec![0; objects as usize]),
            cursor: Cell::new(0),
            written: Cell::new(Goal { revision: 0, writes: 0 }),
        }
    }

    /// A caller on the connection of one of the API servers, which are assigned round-robin.
    pub(super) fn caller(&self, client: usize) -> Caller {
        Caller::new(Rc::clone(&self.connections[client % self.connections.len()]))
    }

    pub(super) fn objects(&self) -> u64 {
        self.revisions.borrow().len() as u64
    }

    /// The range that contains all objects.
    pub(super) fn range(&self) -> Range<Bytes> {
        self.names.name(0).into()..self.names.name(self.objects()).into()
    }

    /// Returns each object once, and then starts over.
    pub(super) fn next_object(&self) -> u64 {
        self.cursor.set((self.cursor.get() + STRIDE) % self.objects());
        self.cursor.get()
    }

    /// Writes part `share` of `shares` equal parts of the objects, unless the load is stopped.
    pub(super) async fn fill(
        self: Rc<Self>,
        share: usize,
        shares: usize,
        invocation: Arc<Invocation>,
    ) -> Result<(), CallError> {
        let mut caller = self.caller(share);
        let objects = self.objects() as usize;
        let batch = (FILL_BYTES / self.value.len()).clamp(1, FILL_OBJECTS);
        for first in (share * batch..objects).step_by(shares * batch) {
            if invocation.is_stopped() {
                break;
            }
            let numbers = first..objects.min(first + batch);
            let put = |number| RequestOp { request: Some(self.put(number as u64, 0)) };
            let success = numbers.clone().map(put).collect();
            let txn = frame(&TxnRequest { success, ..TxnRequest::default() });
            let response = TxnResponse::decode(caller.unary(Rpc::Txn, txn).await?)?;
            self.revisions.borrow_mut()[numbers].fill(response.header.map_or(0, |it| it.revision));
        }
        Ok(())
    }

    /// A put whose value tells watchers when it was due.
    pub(super) fn put(&self, number: u64, due_ns: u64) -> request_op::Request {
        let mut value = self.value.clone();
        write_tag(&mut value, due_ns);
        request_op::Request::RequestPut(PutRequest {
            key: self.names.name(number).into(),
            value: value.into(),
            ..PutRequest::default()
        })
    }

    pub(super) fn delete(&self, number: u64) -> request_op::Request {
        let key = self.names.name(number).into();
        request_op::Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
    }

    pub(super) fn exists(&self, number: u64) -> bool {
        self.revisions.borrow()[number as usize] != 0
    }

    /// Makes a change if the object still has its known revision, and otherwise reads the object.
    pub(super) async fn change(
        &self,
        caller: &mut Caller,
        number: u64,
        change: request_op::Request,
    ) -> Result<ResponseSummary, CallError> {
        let is_put = matches!(change, request_op::Request::RequestPut(_));
        let known = self.revisions.borrow()[number as usize];
        let txn = if_unchanged(self.names.name(number).into(), known, change);
        let response = TxnResponse::decode(caller.unary(Rpc::Txn, frame(&txn)).await?)?;
        if !response.succeeded {
            self.revisions.borrow_mut()[number as usize] = found_revision(&response);
            return Ok(ResponseSummary { compare_failed: true, ..ResponseSummary::default() });
        }
        let revision = response.header.map_or(0, |it| it.revision);
        let written = self.written.get();
        self.revisions.borrow_mut()[number as usize] = if is_put { revision } else { 0 };
        let writes = written.writes + 1;
        self.written.set(Goal { revision: revision.max(written.revision), writes });
        Ok(ResponseSummary { written_at: Some(revision), ..ResponseSummary::default() })
    }
}
