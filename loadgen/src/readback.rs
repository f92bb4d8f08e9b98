//! Reads back all written keys after a run, in bounded requests. The `verify` module checks them.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_client::frame;
use cored_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;

use crate::client::{CallError, Caller, Connection, Rpc, Target};
use crate::keyspace::KeyNames;
use crate::tag::read_tag;
use crate::verify::{Verdict, WriteLedger};

/// Maximum total value size per response.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys per response, including keys in the range that this run did not write.
const CHUNK_KEYS_MAX: u64 = 1000;

#[derive(Clone, Copy, Debug)]
pub struct ReadBackPlan<'a> {
    /// Only its first endpoint is used.
    pub target: &'a Arc<Target>,
    pub names: &'a KeyNames,
    pub value_len_bytes: usize,
    /// Whether each value starts with a tag that identifies its write.
    pub tagged: bool,
    /// How long to retry a failing request, since the server may be restarting.
    pub timeout: Duration,
}

/// Compares the stored keys with the acknowledged writes. Fails if a request keeps failing for
/// `timeout`.
pub async fn read_back(
    plan: ReadBackPlan<'_>,
    acknowledged: &WriteLedger,
) -> Result<Verdict, CallError> {
    let mut caller = Caller::new(Connection::new(plan.target, 0));
    let mut verdict = acknowledged.verdict();
    let numbers = acknowledged.key_numbers();
    let keys_max = (CHUNK_BYTES_MAX / plan.value_len_bytes.max(1)).max(1) as u64;
    let mut rest = &numbers[..];
    while let Some(&first) = rest.first() {
        let end = first + keys_max.min(CHUNK_KEYS_MAX);
        let (chunk, after) = rest.split_at(rest.partition_point(|&number| number < end));
        rest = after;
        let last = chunk[chunk.len() - 1];
        let found = read_range(&mut caller, plan, first..=last).await?;
        let mut found = found.into_iter().peekable();
        for &number in chunk {
            while found.next_if(|&(other, _)| other < number).is_some() {}
            let here = found.next_if(|&(other, _)| other == number).map(|(_, what)| what);
            acknowledged.check(number, here, plan.tagged, &mut verdict);
        }
    }
    Ok(verdict)
}

type KeyRecord = (u64, (i64, Option<u64>));

async fn read_range(
    caller: &mut Caller,
    plan: ReadBackPlan<'_>,
    numbers: RangeInclusive<u64>,
) -> Result<Vec<KeyRecord>, CallError> {
    let request = frame(&RangeRequest {
        key: plan.names.name(*numbers.start()).into(),
        range_end: after(plan.names.name(*numbers.end())),
        ..RangeRequest::default()
    });
    let deadline = Instant::now() + plan.timeout;
    let reply = loop {
        match caller.unary(Rpc::Range, request.clone()).await {
            Ok(reply) => break reply,
            Err(error) if Instant::now() >= deadline => return Err(error),
            // A failed connection attempt has already slept, but an error response has not.
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    let kvs = RangeResponse::decode(reply)?.kvs;
    let ours = |kv: cored_proto::mvccpb::KeyValue| {
        let tag = if plan.tagged { read_tag(&kv.value) } else { None };
        Some((plan.names.number(&kv.key)?, (kv.mod_revision, tag)))
    };
    Ok(kvs.into_iter().filter_map(ours).collect())
}

/// The end of a range whose last key is `name`.
fn after(mut name: Vec<u8>) -> Bytes {
    name.push(0);
    name.into()
}
