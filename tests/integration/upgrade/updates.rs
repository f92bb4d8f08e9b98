//! A client that fills a store, and then keeps updating keys all over it. Such writes change every
//! block of the index, so checkpoints write deltas.

use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cored_proto::etcdserverpb::{self as pb, request_op::Request};

use crate::common::TIMEOUT;
use crate::common::client::Client;
use crate::common::wait::pace;
use crate::common::workload::{RANGE, TXN, get, put};

/// The keys in a transaction of the fill, and in a page of the check.
const FILL_KEYS: usize = 128;
const PAGE_KEYS: usize = 5000;

/// A transaction updates one key in this many, within the bounds of a transaction. Faster updates
/// would make a small store write its blocks instead of deltas.
const KEYS_PER_UPDATE: usize = 1000;

const INTERVAL: Duration = Duration::from_millis(20);

/// A prime that is larger than any store, so its multiples visit each key in turn.
const STRIDE: usize = 2_654_435_761;

pub struct Updates {
    /// The client stops when this is dropped.
    running: Sender<()>,
    thread: JoinHandle<Acknowledged>,
}

/// The latest write of each key, by the key's number.
pub struct Acknowledged(Vec<Write>);

#[derive(Clone, Copy, Default)]
struct Write {
    version: i64,
    revision: i64,
}

impl Updates {
    /// Returns once the store has `keys` keys of 50 bytes, with values of 256 bytes. No write may fail.
    pub fn start(ports: Vec<u16>, keys: usize) -> Updates {
        let mut client = Client::new(ports, 0, TIMEOUT);
        let mut acknowledged = Acknowledged(vec![Write::default(); keys]);
        let numbers: Vec<usize> = (0..keys).collect();
        numbers.chunks(FILL_KEYS).for_each(|chunk| acknowledged.write(&mut client, chunk));
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut scattered = (0..keys).cycle().map(|turn| turn * STRIDE % keys);
            let batch_len = (keys / KEYS_PER_UPDATE).clamp(1, FILL_KEYS);
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let batch: Vec<usize> = scattered.by_ref().take(batch_len).collect();
                acknowledged.write(&mut client, &batch);
                pace(INTERVAL);
            }
            acknowledged
        });
        Updates { running, thread }
    }

    pub fn stop(self) -> Acknowledged {
        drop(self.running);
        let acknowledged = self.thread.join().expect("a write has failed");
        let puts: i64 = acknowledged.0.iter().map(|write| write.version).sum();
        println!("{puts} puts of {} keys", acknowledged.0.len());
        acknowledged
    }
}

impl Acknowledged {
    fn write(&mut self, client: &mut Client, numbers: &[usize]) {
        let mut request = pb::TxnRequest::default();
        for &number in numbers {
            self.0[number].version += 1;
            let put = put(&key(number), &value(number, self.0[number].version));
            request.success.push(pb::RequestOp { request: Some(Request::RequestPut(put)) });
        }
        let response: pb::TxnResponse = client.call(TXN, &request).expect("it is written");
        let revision = response.header.expect("a header").revision;
        numbers.iter().for_each(|number| self.0[*number].revision = revision);
    }

    /// Reads all keys from one member. A key's version shows that it has its earlier writes too.
    pub fn check(&self, port: u16) {
        let mut client = Client::of(port, TIMEOUT);
        for (page, writes) in self.0.chunks(PAGE_KEYS).enumerate() {
            let first = page * PAGE_KEYS;
            let range_end = key(first + PAGE_KEYS).into();
            let request = pb::RangeRequest { range_end, ..get(&key(first)) };
            let response: pb::RangeResponse = client.call(RANGE, &request).expect("a page");
            assert_eq!(response.kvs.len(), writes.len(), "the keys from {first}, at {port}");
            for ((number, write), found) in (first..).zip(writes).zip(response.kvs) {
                assert_eq!(found.key, key(number));
                assert_eq!(found.value, value(number, write.version), "at {port}");
                assert_eq!((found.version, found.mod_revision), (write.version, write.revision));
            }
        }
    }
}

fn key(number: usize) -> String {
    format!("updates/{number:010}/{}", "k".repeat(31))
}

fn value(number: usize, version: i64) -> String {
    format!("{number:010}.{version:04x};").repeat(16)
}
