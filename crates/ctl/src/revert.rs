//! `revert`: writes keys back to their state at an earlier revision.
//!
//! It keeps the whole difference in memory, so that a compaction cannot stop it halfway. Each write
//! is conditional on the version that was shown. Nothing is stored between runs: a key that has its
//! old value and lease again is no longer a difference.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp, TxnRequest,
};
use cored_proto::mvccpb::KeyValue;

use crate::client::{Client, Error, Response as _};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::paging::{Difference, Differences, Pages};
use crate::print::{Format, Outcome, Printer};
use crate::{go, kv, readable, terminal};

/// The default of a server's `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;

/// Undoes all changes to a key after a revision, which `history` helps to find.
///
/// It shows the difference, asks, and writes new revisions, so watchers see them. It stops at a key
/// that has changed since it was shown, and can be repeated. A key gets its old lease back, and is
/// skipped if that lease no longer exists.
#[derive(Args, Debug)]
pub struct Revert {
    /// The key.
    #[arg(value_name = "KEY")]
    word: OsString,
    /// Revert all keys with the prefix KEY. Those that were created later are deleted.
    #[arg(long)]
    prefix: bool,
    /// The last revision before the mistake.
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    to_rev: i64,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

/// A write, and the condition that its key is still as it was shown.
struct Undo {
    compare: Compare,
    write: RequestOp,
}

impl Revert {
    pub async fn run(self, context: Context) -> Outcome {
        let out = &context.out;
        if out.format() != Format::Simple {
            return Err(out.unsupported());
        }
        let client = context.client()?;
        let plan = self.plan(&client, out).await?;
        if plan.is_empty() {
            let hint =
                if self.prefix { "" } else { " --prefix includes the keys that start with it." };
            return out.line(format_args!("Nothing to revert.{hint}"));
        }
        out.flush()?;
        let what = format!("{} to revision {}", keys(plan.len()), self.to_rev);
        terminal::confirm(self.yes, &format!("Revert {what}?"))?;
        let revision = write(&client, &plan).await?;
        out.line(format_args!("Reverted {what}. The revision is now {revision}."))
    }

    /// Prints the difference, and returns the writes that undo it.
    async fn plan(&self, client: &Client, out: &Printer) -> Result<Vec<Undo>, Failure> {
        let span = kv::key_or_prefix(&self.word, self.prefix);
        let olds = Pages::new(client, span.clone(), self.to_rev, false);
        let news = Pages::new(client, span, 0, false);
        let mut differences = Differences { olds, news };
        // Whether each lease still exists. 0 stands for none.
        let mut leases = BTreeMap::from([(0, true)]);
        let mut plan = Vec::new();
        let mut skipped = 0;
        while let Some(difference) = differences.next().await.map_err(|it| self.explain(it))? {
            let Difference { key, old, new } = &difference;
            let id = lease(old);
            if value(old) == value(new) && id == lease(new) {
                continue;
            }
            if let Entry::Vacant(entry) = leases.entry(id) {
                let found = client.call(&LeaseTimeToLiveRequest { id, keys: false }).await?;
                entry.insert(found.ttl >= 0);
            }
            let key = readable::key(key);
            let text = if leases[&id] {
                plan.push(Undo::of(&difference));
                let lines = readable::compared(value(new), value(old));
                format!("{key}: {}\n{lines}", describe(&difference))
            } else {
                skipped += 1;
                format!("{key}: skip, because its lease {id:016x} has expired or was revoked\n")
            };
            out.bytes(text.as_bytes())?;
        }
        if skipped > 0 {
            let skipped = keys(skipped);
            let revision = self.to_rev;
            out.line(format_args!(
                "Skipping {skipped}, which `get --rev {revision}` can still read."
            ))?;
            if !self.prefix {
                out.flush()?;
                return Err(Failure::Rejected("the key was not reverted".to_owned()));
            }
        }
        Ok(plan)
    }

    fn explain(&self, error: Error) -> Failure {
        if !error.is_compacted() {
            return error.into();
        }
        let revision = self.to_rev;
        Failure::Rejected(format!(
            "revision {revision} has been compacted, and nothing was changed. If you keep an \
             archive, `coredctl snapshot restore --archive DIR --revision {revision}` restores it \
             into a new directory"
        ))
    }
}

impl Undo {
    fn of(Difference { key, old, new }: &Difference) -> Undo {
        // A slice would keep its whole page in memory.
        let key = Bytes::copy_from_slice(key);
        let shown_revision = new.as_ref().map_or(0, |kv| kv.mod_revision);
        let compare = Compare {
            key: key.clone(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(shown_revision)),
            ..<_>::default()
        };
        let request = match old {
            Some(old) => {
                let value = Bytes::copy_from_slice(&old.value);
                Request::RequestPut(PutRequest { key, value, lease: old.lease, ..<_>::default() })
            }
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..<_>::default() }),
        };
        Undo { compare, write: RequestOp { request: Some(request) } }
    }
}

/// Writes the plan in transactions that are as large as the server accepts. Returns the last revision.
async fn write(client: &Client, plan: &[Undo]) -> Result<i64, Failure> {
    let mut done = 0;
    let mut batch_keys = BATCH_KEYS_MAX;
    let mut revision = 0;
    while done < plan.len() {
        let batch = &plan[done..plan.len().min(done + batch_keys)];
        let txn = TxnRequest {
            compare: batch.iter().map(|undo| undo.compare.clone()).collect(),
            success: batch.iter().map(|undo| undo.write.clone()).collect(),
            failure: Vec::new(),
        };
        let failure = match client.call(&txn).await {
            Ok(response) if response.succeeded => {
                revision = response.header().revision;
                done += batch.len();
                batch_keys = (batch_keys + 1).min(BATCH_KEYS_MAX);
                continue;
            }
            Err(error) if is_too_large(&error) && batch.len() > 1 => {
                batch_keys = batch.len() / 2;
                continue;
            }
            Ok(_) => repeatable("a key has changed since it was shown"),
            Err(error) if error.had_no_effect() || is_too_large(&error) => error.into(),
            Err(error) => {
                repeatable(&format!("{error}, so the outcome is unknown for {}", keys(batch.len())))
            }
        };
        let all = keys(plan.len());
        let next = go::quoted(&batch[0].compare.key);
        return Err(failure.within(&format!("stopped after {done} of {all}, at {next}: "), ""));
    }
    Ok(revision)
}

fn repeatable(why: &str) -> Failure {
    Failure::new(Code::Error, format!("{why}. Repeat the command to see what differs now"))
}

fn is_too_large(error: &Error) -> bool {
    let Error::Status { message, .. } = error else { return false };
    let limits = ["too many operations", "request is too large", "larger than max"];
    limits.iter().any(|limit| message.contains(limit))
}

/// What reverting does to a key and its lease.
fn describe(Difference { old, new, .. }: &Difference) -> String {
    let action = match (old, new) {
        (None, _) => "delete",
        (_, None) => "recreate",
        _ => "change",
    };
    match (lease(old), lease(new)) {
        (0, 0) => action.to_owned(),
        (0, current) => format!("{action}, and detach from lease {current:016x}"),
        (earlier, _) => format!("{action}, with its old lease {earlier:016x}"),
    }
}

fn value(kv: &Option<KeyValue>) -> Option<&[u8]> {
    kv.as_ref().map(|kv| &kv.value[..])
}

fn lease(kv: &Option<KeyValue>) -> i64 {
    kv.as_ref().map_or(0, |kv| kv.lease)
}

fn keys(count: usize) -> String {
    if count == 1 { "1 key".to_owned() } else { format!("{count} keys") }
}
