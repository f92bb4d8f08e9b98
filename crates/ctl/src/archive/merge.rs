//! Merges a backup with the changes after it, key by key, to restore it or to compare it with its source.

use bytes::Bytes;
use cored_client::revisions::ALL;
use cored_follow::verify::compare_page;
use cored_follow::{Error, Remote};
use cored_proto::etcdserverpb::{RangeRequest, StatusRequest};
use cored_proto::mvccpb::KeyValue;
use cored_store::mvcc::VersionRef;
use cored_store::types::{KeyRange, Revision};

use super::{LaterChanges, RestorePoint};
use crate::failure::Failure;
use crate::file::{BackupFile, Kind};
use crate::print::Outcome;
use crate::{etcd, native};

/// A page of a comparison ends with the key that reaches one of these limits.
const PAGE_KEYS: usize = 2000;
const PAGE_BYTES: usize = 1 << 20;

/// Fills an empty list with the versions of a backup's next key, if there is one.
type KeyReader<'a> = Box<dyn FnMut(&mut Vec<VersionRef<'a>>) -> Outcome + 'a>;

pub struct MergedKeys<'a> {
    read: KeyReader<'a>,
    later: LaterChanges<'a>,
    /// The backup's next key, once it has been read.
    ahead: Vec<VersionRef<'a>>,
    versions: Vec<VersionRef<'a>>,
}

impl<'a> MergedKeys<'a> {
    pub fn of_etcd(
        file: &BackupFile,
        snapshot: &etcd::Snapshot<'a>,
        later: LaterChanges<'a>,
    ) -> Result<MergedKeys<'a>, Failure> {
        let mut by_key = snapshot.by_key().map_err(Failure::etcd(&file.path))?;
        let read: KeyReader<'a> = Box::new(move |versions| {
            by_key.next_into(versions);
            Ok(())
        });
        Ok(MergedKeys { read, later, ahead: Vec::new(), versions: Vec::new() })
    }

    pub fn of_own(
        file: &'a BackupFile,
        snapshot: &'a native::Snapshot,
        later: LaterChanges<'a>,
    ) -> MergedKeys<'a> {
        let mut cursor = snapshot.checkpoint().cursor(&KeyRange::all());
        let read: KeyReader<'a> = Box::new(move |versions| {
            if let Some(key) = cursor.peek() {
                for version in key.versions() {
                    versions.push(snapshot.load(version).map_err(Failure::own(&file.path))?);
                }
                cursor.advance();
            }
            Ok(())
        });
        MergedKeys { read, later, ahead: Vec::new(), versions: Vec::new() }
    }

    /// The versions of the next key, oldest first, or none at the end. Fails if the backup is corrupt.
    pub fn next_key(&mut self) -> Result<&[VersionRef<'a>], Failure> {
        if self.ahead.is_empty() {
            (self.read)(&mut self.ahead)?;
        }
        let saved = self.ahead.first().map(|version| version.key);
        let changed = self.later.key();
        let first = saved.into_iter().chain(changed).min();
        self.versions.clear();
        if saved == first {
            self.versions.append(&mut self.ahead);
        }
        if changed == first {
            self.later.next_into(&mut self.versions);
        }
        Ok(&self.versions)
    }
}

/// Compares all keys that `point` would restore with those that the source has at its revision. Fails
/// like [`compare_page`].
pub async fn compare(source: &impl Remote, point: &RestorePoint) -> Result<(), Error> {
    let at = Revision(point.revision);
    for_each_page(point, async |key, end, own| compare_page(source, key, end, own, at).await).await
}

/// Fails with [`Error::Diverged`] if the source cannot have come from `point`, whose revision it has
/// compacted. A source that was wiped or restored usually gives itself away in one of two ways.
pub async fn compare_across_gap(source: &impl Remote, point: &RestorePoint) -> Result<(), Error> {
    let at = point.revision;
    let diverged = |why: String| {
        Err(Error::Diverged(format!(
            "the source does not continue revision {at}: {why}; was it restored?"
        )))
    };
    // A restore or a wipe begins a new Raft log, which is too short for the revisions since. If nothing
    // was recorded, the log must at least have an entry for each revision of the gap.
    let status = source.call(&StatusRequest {}).await?;
    let revision = status.header.unwrap_or_default().revision;
    let index = status.raft_index.cast_signed();
    let spare_entries = point.changes.last().and_then(|file| file.spare_entries).unwrap_or(-at);
    if index.saturating_sub(revision) < spare_entries {
        return diverged(format!("it has revision {revision} after only {index} log entries"));
    }
    // Each key that was created by then must be in the archive, and be the same unless it has changed.
    for_each_page(point, async |key, end, own| {
        let limit = own.len() as i64 + 1;
        let range =
            RangeRequest { key, range_end: end.unwrap_or(ALL.into()), limit, ..<_>::default() };
        let created = RangeRequest { max_create_revision: at, keys_only: true, ..range.clone() };
        let created = source.call(&created).await?.kvs;
        let unchanged = source.call(&RangeRequest { max_mod_revision: at, ..range }).await?.kvs;
        let find = |kv: &KeyValue| own.get(own.binary_search_by(|it| it.key.cmp(&kv.key)).ok()?);
        let descends = |kv: &KeyValue| {
            find(kv).is_some_and(|own| {
                own.create_revision == kv.create_revision
                    && (kv.mod_revision <= at || kv.version > own.version)
            })
        };
        let other = unchanged.iter().find(|kv| find(kv) != Some(kv));
        match other.or(created.iter().find(|kv| !descends(kv))) {
            Some(kv) => {
                diverged(format!("it has another history of \"{}\"", kv.key.escape_ascii()))
            }
            None => Ok(()),
        }
    })
    .await
}

/// Calls `visit` with the keys that `point` would restore: the first key of a page, the end of its
/// range unless it is the last, and its rows. The pages cover all possible keys.
async fn for_each_page(
    point: &RestorePoint,
    mut visit: impl AsyncFnMut(Bytes, Option<Bytes>, &[KeyValue]) -> Result<(), Error>,
) -> Result<(), Error> {
    let file = &point.snapshot;
    let later = point.later();
    let own;
    let mut keys = match file.kind {
        Kind::Etcd => MergedKeys::of_etcd(file, &file.etcd()?, later)?,
        Kind::Own => {
            own = file.own()?;
            MergedKeys::of_own(file, &own, later)
        }
    };
    let mut first = Some(ALL.into());
    while let Some(key) = first.take() {
        let mut page = Vec::new();
        let mut bytes = 0;
        while first.is_none()
            && let [.., latest] = keys.next_key()?
        {
            if !latest.is_tombstone() {
                page.push(latest.to_kv());
            }
            bytes += latest.key.len() + latest.value.len();
            if page.len() >= PAGE_KEYS || bytes >= PAGE_BYTES {
                first = Some([latest.key, &[0]].concat().into());
            }
        }
        visit(key, first.clone(), &page).await?;
    }
    Ok(())
}
