//! `revert`: writes keys back to their state at an earlier revision, or undoes one revision.
//!
//! It keeps the whole difference in memory, so that a compaction cannot stop it halfway. Each write
//! is conditional on the version that was shown. Nothing is stored between runs: a key that has its
//! old value and lease again is no longer a difference.
//!
//! `--undo` leaves a key alone if any later revision has written it. The key's state cannot show that,
//! because it may have been created and deleted again, so a watch reads the history. A transaction
//! cannot compare that either. The watch therefore stays open, and checks each transaction afterwards.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::rc::Rc;

use bytes::Bytes;
use clap::Args;
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp, TxnRequest,
    TxnResponse,
};
use cored_proto::mvccpb::KeyValue;

use crate::client::{Client, Error, Response as _};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::history::{HistoryReader, latest_revision};
use crate::paging::{Difference, Differences, Pages};
use crate::print::{Format, Outcome, Printer};
use crate::{go, kv, readable, terminal};

/// The default of a server's `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;

/// Undoes one revision, or all changes after a revision. `history` helps to find it.
///
/// It shows the difference, asks, and writes new revisions, so watchers see them. It stops at a key
/// that has changed since it was shown, and can be repeated. It skips keys that have or had a lease.
/// The exit code is 0 only if everything was reverted.
#[derive(Args, Debug)]
pub struct Revert {
    /// The key. With --undo, the default is all keys.
    #[arg(value_name = "KEY", required_unless_present = "undo")]
    word: Option<OsString>,
    /// Revert all keys with the prefix KEY. Those that were created later are deleted.
    #[arg(long, requires = "word")]
    prefix: bool,
    /// Undo what this revision did. Keys that have changed again since are skipped.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(2..))]
    undo: Option<i64>,
    /// Undo all changes after this revision.
    #[arg(long, alias = "rev", value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..),
        required_unless_present = "undo", conflicts_with = "undo")]
    to_rev: Option<i64>,
    /// Also revert keys that have or had a lease, unless the old lease is gone. Their clients are not
    /// told, so a lock can get two holders.
    #[arg(long)]
    include_leased: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

#[derive(Default)]
struct Plan {
    writes: Vec<Undo>,
    /// The number of keys that differ, but are left alone.
    skipped: usize,
    /// Set with `--undo`.
    mistake: Option<Mistake>,
}

/// The keys that one revision changed.
struct Mistake {
    /// For each key, the next revision that has changed it, as far as `history` has been read.
    keys: BTreeMap<Bytes, Option<i64>>,
    /// The smallest range with all the keys, so that few other values are read.
    span: (Bytes, Bytes),
    history: HistoryReader,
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
        let client = Rc::new(context.client()?);
        let Plan { writes, skipped, mistake } = self.plan(&client, out).await?;
        let target = self.target();
        if !writes.is_empty() {
            out.flush()?;
            let what = format!("{} to revision {target}", keys(writes.len()));
            terminal::confirm(self.yes, &format!("Revert {what}?"))?;
            let revision = write(&client, &writes, mistake).await?;
            out.line(format_args!("Reverted {what}. The revision is now {revision}."))?;
        } else if skipped == 0 {
            let is_one_key = self.word.is_some() && !self.prefix;
            let hint =
                if is_one_key { " --prefix includes the keys that start with it." } else { "" };
            out.line(format_args!("Nothing to revert.{hint}"))?;
        }
        if skipped > 0 {
            return Err(Failure::Rejected(format!(
                "{} skipped and not reverted. `get --rev {target}` reads the old values",
                keys(skipped)
            )));
        }
        Ok(())
    }

    /// The revision whose state the keys get back.
    fn target(&self) -> i64 {
        match self.undo {
            Some(revision) => revision - 1,
            None => self.to_rev.expect("it is required without --undo"),
        }
    }

    /// Prints the difference, and returns the writes that undo it.
    async fn plan(&self, client: &Rc<Client>, out: &Printer) -> Result<Plan, Failure> {
        let explain = |error| self.explain(error);
        let mut plan = Plan::default();
        let mut span = match &self.word {
            Some(word) => kv::key_or_prefix(word, self.prefix),
            None => kv::prefix(Bytes::new()),
        };
        if let Some(revision) = self.undo {
            let found = Mistake::read(client, span.clone(), revision).await.map_err(explain)?;
            let Some(mut mistake) = found else { return Ok(plan) };
            mistake.catch_up(client).await?;
            span = mistake.span.clone();
            plan.mistake = Some(mistake);
        }
        let olds = Pages::new(client, span.clone(), self.target(), false);
        let news = Pages::new(client, span, 0, false);
        let mut differences = Differences { olds, news };
        // Whether each lease still exists. 0 stands for none.
        let mut leases = BTreeMap::from([(0, true)]);
        while let Some(difference) = differences.next().await.map_err(explain)? {
            let Difference { key, old, new } = &difference;
            if is_same(old, new) {
                continue;
            }
            let superseded_at = match &plan.mistake {
                Some(mistake) if !mistake.keys.contains_key(key) => continue,
                Some(mistake) => mistake.keys[key],
                None => None,
            };
            let id = lease(old);
            if let Entry::Vacant(entry) = leases.entry(id) {
                let found = client.call(&LeaseTimeToLiveRequest { id, keys: false }).await?;
                entry.insert(found.ttl >= 0);
            }
            let key = readable::key(key);
            let why = if let Some(revision) = superseded_at {
                format!("a later revision has changed it: {revision}. See --to-rev")
            } else if !leases[&id] {
                format!("its lease {id:016x} has expired or was revoked")
            } else if lease(new) != 0 && !self.include_leased {
                format!("it has the live lease {:016x}. See --include-leased", lease(new))
            } else if id != 0 && !self.include_leased {
                format!("it had the live lease {id:016x}. See --include-leased")
            } else {
                plan.writes.push(Undo::of(&difference));
                let lines = readable::compared(value(new), value(old));
                out.bytes(format!("{key}: {}\n{lines}", describe(&difference)).as_bytes())?;
                continue;
            };
            plan.skipped += 1;
            out.bytes(format!("{key}: skip, because {why}\n").as_bytes())?;
        }
        Ok(plan)
    }

    fn explain(&self, error: Error) -> Failure {
        if !error.is_compacted() {
            return error.into();
        }
        let revision = self.target();
        Failure::Rejected(format!(
            "revision {revision} has been compacted, and nothing was changed. If you keep an \
             archive, `coredctl snapshot restore --archive DIR --revision {revision}` restores it \
             into a new directory"
        ))
    }
}

impl Mistake {
    /// Returns `None` if the revision changed no key in `span`.
    async fn read(
        client: &Rc<Client>,
        span: (Bytes, Bytes),
        revision: i64,
    ) -> Result<Option<Mistake>, Error> {
        let olds = Pages::new(client, span.clone(), revision - 1, true);
        let news = Pages::new(client, span, revision, true);
        let mut differences = Differences { olds, news };
        let mut keys = BTreeMap::new();
        while let Some(Difference { key, .. }) = differences.next().await? {
            keys.insert(Bytes::copy_from_slice(&key), None);
        }
        let Some(first) = keys.keys().next() else { return Ok(None) };
        let last = keys.keys().next_back().unwrap_or(first);
        let end = if first == last { Bytes::new() } else { [&last[..], b"\0"].concat().into() };
        let span = (first.clone(), end);
        let history = HistoryReader::after(client, span.clone(), revision).await?;
        Ok(Some(Mistake { keys, span, history }))
    }

    async fn catch_up(&mut self, client: &Client) -> Outcome {
        let latest = latest_revision(client, &self.span.0).await?;
        self.read_history(latest).await
    }

    async fn read_history(&mut self, end: i64) -> Outcome {
        self.history.end = end;
        while let Some(event) = self.history.next().await? {
            if let Some(kv) = event.kv
                && let Some(changed_at) = self.keys.get_mut(&kv.key)
            {
                changed_at.get_or_insert(kv.mod_revision);
            }
        }
        Ok(())
    }

    /// Checks a batch that was written at `revision`. Its comparisons also pass for a key that was
    /// created and deleted just before. That deletion must stand, so this deletes the key again.
    async fn check_written(&mut self, client: &Client, batch: &[Undo], revision: i64) -> Outcome {
        self.read_history(revision).await?;
        let mut outcome = Ok(());
        for undo in batch {
            let key = undo.compare.key.clone();
            if self.keys[&key].is_some_and(|changed_at| changed_at < revision) {
                let why = format!("{} has changed since it was shown", go::quoted(&key));
                let written = KeyValue { mod_revision: revision, ..<_>::default() };
                let deletion = Undo::of(&Difference { key, old: None, new: Some(written) });
                client.call(&transaction(&[deletion])).await?;
                outcome = Err(repeatable(&format!("{why}, so it was deleted again")));
            }
        }
        outcome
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
async fn write(
    client: &Client,
    plan: &[Undo],
    mut mistake: Option<Mistake>,
) -> Result<i64, Failure> {
    if let Some(mistake) = &mut mistake {
        // The confirmation may have taken long.
        mistake.catch_up(client).await?;
    }
    let all = keys(plan.len());
    let mut done = 0;
    let mut batch_keys = BATCH_KEYS_MAX;
    let mut revision = 0;
    while done < plan.len() {
        let batch = &plan[done..plan.len().min(done + batch_keys)];
        let mut response = Ok(TxnResponse { succeeded: false, ..<_>::default() });
        let is_current =
            |it: &Mistake| batch.iter().all(|undo| it.keys[&undo.compare.key].is_none());
        if mistake.as_ref().is_none_or(is_current) {
            response = client.call(&transaction(batch)).await;
        }
        let failure = match response {
            Ok(response) if response.succeeded => {
                revision = response.header().revision;
                done += batch.len();
                if let Some(mistake) = &mut mistake
                    && let Err(failure) = mistake.check_written(client, batch, revision).await
                {
                    return Err(failure.within(&format!("stopped after {done} of {all}: "), ""));
                }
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
        let next = go::quoted(&batch[0].compare.key);
        return Err(failure.within(&format!("stopped after {done} of {all}, at {next}: "), ""));
    }
    Ok(revision)
}

fn transaction(batch: &[Undo]) -> TxnRequest {
    TxnRequest {
        compare: batch.iter().map(|undo| undo.compare.clone()).collect(),
        success: batch.iter().map(|undo| undo.write.clone()).collect(),
        failure: Vec::new(),
    }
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

fn is_same(a: &Option<KeyValue>, b: &Option<KeyValue>) -> bool {
    value(a) == value(b) && lease(a) == lease(b)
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
