//! `space`: storage use by key prefix.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::rc::Rc;

use clap::Args;
use cored_engine::LEASE_MEMORY_BYTES;
use cored_proto::etcdserverpb::LeaseLeasesRequest;
use cored_proto::mvccpb::KeyValue;

use crate::event::is_delete;
use crate::flags::Context;
use crate::history::HistoryReader;
use crate::paging::Pages;
use crate::print::{Outcome, size};
use crate::{go, kv};

/// Shows storage use by key prefix.
///
/// Keys are grouped by their next /-separated segment after PREFIX. HISTORY counts the versions
/// that a compaction would remove. Without PREFIX, a last row shows the leases, which also count
/// toward the quota. Reads all matching data once, page by page.
#[derive(Args, Debug)]
pub struct Space {
    /// Show only keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: OsString,
}

impl Space {
    pub async fn run(self, context: Context) -> Outcome {
        let client = Rc::new(context.client()?);
        let prefix = kv::bytes(&self.prefix);
        let group = |key: &[u8]| {
            let end = key[prefix.len()..].iter().position(|byte| *byte == b'/');
            key[..end.map_or(prefix.len(), |end| prefix.len() + end + 1)].to_vec()
        };
        let mut sums = BTreeMap::<Vec<u8>, Sum>::new();
        let bytes = |kv: &KeyValue| (kv.key.len() + kv.value.len()) as u64;
        let span = kv::prefix(prefix.clone());
        let mut live = Pages::new(&client, span.clone(), 0, false);
        while let Some(kv) = live.next().await? {
            let sum = sums.entry(group(&kv.key)).or_default();
            sum.keys += 1;
            sum.live += bytes(&kv);
        }
        let mut past = HistoryReader::open(&client, span, true).await?;
        while let Some(event) = past.next().await? {
            let Some(kv) = &event.kv else { continue };
            // Each change turns the key's previous version into history. A deletion also stores a
            // tombstone: the key without a value.
            let mut old = event.prev_kv.as_ref().map_or(0, bytes);
            if is_delete(&event) {
                old += bytes(kv);
            }
            sums.entry(group(&kv.key)).or_default().history += old;
        }
        let row = |(name, sum): (&Vec<u8>, &Sum)| {
            let name = if name.is_empty() { "(others)".into() } else { go::quoted(name) };
            vec![name, sum.keys.to_string(), size(sum.live), size(sum.history)]
        };
        let mut rows: Vec<_> = sums.iter().map(row).collect();
        if prefix.is_empty() {
            let leases = client.call(&LeaseLeasesRequest {}).await?.leases.len() as u64;
            if leases > 0 {
                let live = size(leases * LEASE_MEMORY_BYTES as u64);
                rows.push(vec!["(leases)".into(), leases.to_string(), live, size(0)]);
            }
        }
        context.out.table(&["PREFIX", "KEYS", "LIVE", "HISTORY"], &rows)
    }
}

#[derive(Clone, Copy, Default)]
struct Sum {
    keys: u64,
    live: u64,
    history: u64,
}
