//! Opens an archive for reading. One of 0.6 or earlier is [converted](cored_disk::old_formats::archive)
//! into temporary files, and then appears as one chain. The archive itself is never modified.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use cored_client::ClusterIdentity;
use cored_disk::old_formats::archive::{
    Converter, Object, OldFile, OldName, SavedSnapshot, Timeline,
};
use futures_util::{StreamExt as _, stream};

use super::chain::{self, Chain, DOWNLOADS_MAX};
use super::changes::SnapshotName;
use crate::bucket::{Bucket, BucketFlags, Overlay, OverlayObject};
use crate::failure::Failure;
use crate::file::{self, BackupFile};
use crate::print::Outcome;
use crate::progress::Progress;

/// Returns the archive, and what is wrong with its old copies of the users. A restore does not need
/// those, but cannot know the users of their time. Prints each as a warning.
pub async fn open(flags: &BucketFlags, path: &Path) -> Result<(Bucket, Vec<Failure>), Failure> {
    let mut bucket = flags.archive(path)?;
    let listed = bucket.list(|_| false).await?.into_iter();
    let objects = listed.filter_map(|(name, time)| Some((OldName::parse(&name)?, (name, time))));
    let old = OldArchive { bucket: &bucket, objects: objects.collect() };
    let has_snapshot = old.objects.keys().any(|name| matches!(name, OldName::Snapshot(_)));
    // Only an archive without any chain is rejected in this way.
    if !has_snapshot || !matches!(chain::list(&bucket).await, Err(Failure::Newer { .. })) {
        return Ok((bucket, Vec::new()));
    }
    let mut problems = Vec::new();
    let timeline = old.read_timeline(&mut problems).await?;
    let overlay = old.convert(timeline, &mut problems).await?;
    for problem in &problems {
        eprintln!("Warning: {problem}.");
    }
    bucket.overlay = Some(overlay);
    Ok((bucket, problems))
}

struct OldArchive<'a> {
    bucket: &'a Bucket,
    /// The name of each object, and when it was stored.
    objects: BTreeMap<OldName, (String, SystemTime)>,
}

impl OldArchive<'_> {
    /// Holds one snapshot at a time.
    async fn read_timeline(&self, problems: &mut Vec<Failure>) -> Result<Timeline, Failure> {
        let mut timeline = Timeline::default();
        for (&name, (_, stored)) in &self.objects {
            match name {
                OldName::Users(_) | OldName::UnsavedUsers => {
                    let file = self.read_file(name).await?;
                    let added = timeline.add_users(name, file.as_ref().ok());
                    if let Some(why) = file.err().or(added.err()) {
                        problems.push(Failure::corrupt(self.url(name), why));
                    }
                }
                OldName::Snapshot(revision) => {
                    let snapshot = match self.read_snapshot(name).await {
                        Ok(snapshot) => snapshot,
                        Err(failure @ (Failure::Corrupt { .. } | Failure::NotABackup { .. })) => {
                            problems.push(failure);
                            None
                        }
                        Err(failure) => return Err(failure),
                    };
                    let age = stored.duration_since(UNIX_EPOCH).unwrap_or_default();
                    timeline.add_snapshot(revision, age.as_millis() as i64, snapshot);
                }
                OldName::Changes(_) | OldName::OpenChanges(_) => {}
            }
        }
        Ok(timeline)
    }

    async fn convert(
        &self,
        timeline: Timeline,
        problems: &mut Vec<Failure>,
    ) -> Result<Overlay, Failure> {
        let names = self.change_files();
        let mut cluster_id = 0;
        if let Some(last) = names.last() {
            cluster_id = self.read_file(*last).await?.map_or(0, |file| file.cluster);
        }
        let chain = Chain::new(self.bucket, ClusterIdentity { cluster_id, incarnation: 0 });
        let mut converter = Converter::new(cluster_id, timeline);
        let mut overlay = Overlay::new()?;
        let mut progress = Progress::new(format!("Converting {}", self.bucket.url));
        let files = stream::iter(&names).map(|name| self.read_file(*name)).buffered(DOWNLOADS_MAX);
        let mut files = pin!(files.enumerate());
        while let Some((done, file)) = files.next().await {
            progress.show(format_args!("file {} of {}", done + 1, names.len()));
            let url = self.url(names[done]);
            match file? {
                Ok(file) => {
                    if let Err(why) = converter.add(&file) {
                        problems.push(Failure::corrupt(&url, why));
                    }
                    if file.has_corrupt_middle {
                        converter
                            .add_corrupt("a record is corrupt, and later ones are lost".into());
                    }
                }
                Err(why) => converter.add_corrupt(why),
            }
            self.publish(&mut converter, &url, &chain, &mut overlay)?;
        }
        converter.finish();
        self.publish(&mut converter, &self.bucket.url, &chain, &mut overlay)?;
        Ok(overlay)
    }

    /// In ascending order. A copy of a running archive can have a file both open and complete.
    fn change_files(&self) -> Vec<OldName> {
        let mut names = Vec::new();
        let mut last = None;
        for &name in self.objects.keys() {
            if let OldName::Changes(first) | OldName::OpenChanges(first) = name
                && last < Some(first)
            {
                names.push(name);
                last = Some(first);
            }
        }
        names
    }

    /// Adds the objects that result from the old one at `url` to `overlay`.
    fn publish(
        &self,
        converter: &mut Converter,
        url: &str,
        chain: &Chain<'_>,
        overlay: &mut Overlay,
    ) -> Outcome {
        for object in converter.take_objects() {
            match object {
                Object::Changes { number, bytes } => {
                    let file = overlay.write(&bytes)?;
                    overlay.insert(chain.changes_object(number), file, UNIX_EPOCH);
                }
                Object::Corrupt { number, why } => {
                    let corrupt = OverlayObject::Corrupt { url: url.to_owned(), why };
                    overlay.insert(chain.changes_object(number), corrupt, UNIX_EPOCH);
                }
                Object::Snapshot { number, revision } => {
                    let (stored, time) = self.objects[&OldName::Snapshot(revision)].clone();
                    let name = chain.snapshot_object(SnapshotName { number, revision });
                    overlay.insert(name, OverlayObject::Stored(stored), time);
                }
            }
        }
        Ok(())
    }

    /// The inner error says why the file is corrupt. An outage of the store must not look like that.
    async fn read_file(&self, name: OldName) -> Result<Result<OldFile, String>, Failure> {
        match self.fetch(name).await {
            Ok(bytes) => Ok(OldFile::decode(name, bytes)),
            Err(Failure::Corrupt { why, .. }) => Ok(Err(why)),
            Err(failure) => Err(failure),
        }
    }

    /// Returns `None` if it is truncated.
    async fn read_snapshot(&self, name: OldName) -> Result<Option<SavedSnapshot>, Failure> {
        let file = BackupFile::of(self.url(name).into(), self.fetch(name).await?)?;
        file.digest(true)?;
        let Some(checksum) = file.checksum() else { return Ok(None) };
        Ok(Some(SavedSnapshot { checksum, backup: file.backup()? }))
    }

    async fn fetch(&self, name: OldName) -> Result<Bytes, Failure> {
        let url = self.url(name);
        let Some(file) = self.bucket.fetch(&self.objects[&name].0).await? else {
            return Err(Failure::corrupt(url, "it is missing"));
        };
        file::map(&file).map_err(Failure::file(url.as_ref()))
    }

    fn url(&self, name: OldName) -> String {
        self.bucket.url_of(&self.objects[&name].0)
    }
}
