//! Manages a data directory's checkpoint files. A new checkpoint is written while the member runs,
//! read back and verified, and renamed into place. Obsolete files are then removed.
//!
//! ```text
//! NNNNNNNNNNNN.manifest       checkpoint N; the highest N is used; gets this name once its files are durable
//! NNNNNNNNNNNN.blocks         the blocks or the delta that checkpoint N wrote; later manifests may refer to them
//! NNNNNNNNNNNN.S.values       the segment with number S, which checkpoint N wrote; likewise
//! NNNNNNNNNNNN.manifest.new   incomplete; removed at startup, along with unreferenced files
//! ```
//!
//! Readers may keep using an older checkpoint after a new one is built. A file is immutable once a
//! manifest refers to it. A file that the latest manifest does not refer to is removed once no
//! checkpoint has it open.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::thread;

use cored_engine::CheckpointBuild;
use cored_engine::checkpoint_format::{Manifest, ManifestError};
use cored_engine::replay::CheckpointState;
use cored_store::mvcc::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointLoader, Corruption, FileId, ReadError, ValueSettings,
};
use cored_store::probe::{probe, probe_if};
use cored_store::redo::DecodeError;
use cored_wal::disk::is_full;

use super::file_system::{Access, Advice, File, FileSystem};
use super::identity::{self, Identity};
use crate::Error;
use crate::sizing;

pub mod latest;
mod names;
mod parts;
mod reclaim;
pub mod transfer;
mod writer;

use latest::LatestCheckpoint;
use names::{MANIFEST, NEW, file_id, list, named};
pub(crate) use names::{manifest_file, published};
use parts::{DirectFile, is_corruption};
pub use parts::{FilePart, FilePartStream};
pub(crate) use writer::CheckpointWriter;
pub use writer::{Throttle, ThrottleOverride};

pub const DIRECTORY: &str = "checkpoint";

/// At startup, one thread loads the index for this many blocks, up to `LOADERS_MAX`. Their reads
/// overlap, and verifying a block takes about as long as reading it.
const BLOCKS_PER_LOADER: usize = 16;
const LOADERS_MAX: usize = 8;

/// Cleaning and copying leave a quarter of the free space to the logs, up to this much.
const LOG_ROOM_BYTES: u64 = 32 << 20;

/// A checkpoint of the data directory, with the manifest that describes it. While the checkpoint
/// [is partial](Checkpoint::is_partial), the manifest is that of the last complete one.
#[derive(Clone, Debug)]
pub struct StoredCheckpoint {
    pub manifest: Arc<Manifest>,
    pub checkpoint: Arc<Checkpoint>,
}

/// An error building a checkpoint. The previous one remains valid.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// Data that must be converted is corrupt.
    #[error(transparent)]
    Corrupt(Corruption),
    #[error("the new checkpoint reads back differently from what was written: {0}")]
    ReadBack(Corruption),
    #[error("the member is about to restart from another member's checkpoint")]
    Replaced,
}

impl BuildError {
    pub fn is_full(&self) -> bool {
        matches!(self, BuildError::Io { source, .. } if is_full(source))
    }
}

impl From<ReadError> for BuildError {
    fn from(error: ReadError) -> BuildError {
        match error {
            ReadError::Corrupt(corruption) => BuildError::Corrupt(corruption),
            ReadError::Io { file, source } => {
                BuildError::Io { path: file.to_string().into(), source }
            }
        }
    }
}

/// The checkpoints of one data directory.
pub struct Checkpoints {
    fs: Arc<dyn FileSystem>,
    /// The `member` directory's path and open handle.
    data_dir: PathBuf,
    opened: Box<dyn File>,
    path: PathBuf,
    identity: Identity,
    latest: Option<StoredCheckpoint>,
    /// The manifest whose files are written, while its blocks are being loaded in steps.
    loading: Option<Manifest>,
    /// Instead of `latest`, if the directory was [opened for repair](Checkpoints::open_for_repair).
    corrupt: Option<Manifest>,
    /// `latest`, for other threads.
    shared: LatestCheckpoint,
    /// Whether a peer's checkpoint has superseded `latest`. A build would start from the old,
    /// possibly corrupt one, and supersede the peer's in turn.
    is_replaced: bool,
    next: u64,
    settings: ValueSettings,
    /// Files that only earlier checkpoints use. They must not be truncated while those exist.
    retired: BTreeMap<FileId, Weak<dyn CheckpointFile>>,
    /// The segments that an interrupted copy has completed.
    copied: transfer::CopiedSegments,
    hurry: ThrottleOverride,
}

impl Checkpoints {
    /// Opens the checkpoint directory, creating it if needed, and loads the latest checkpoint.
    /// Leftovers from an interrupted process are removed later by [`Checkpoints::tidy_up`], because
    /// that can be slow.
    ///
    /// # Errors
    /// [`Error::Checkpoint`] if the latest manifest is corrupt, and [`Error::Index`] if one of its
    /// blocks is. An older checkpoint cannot replace it, because the logs no longer hold the entries
    /// in between. Also [`Error::Directory`],
    /// [`Error::NewerFormat`] and [`Error::NotOurs`].
    pub fn open(
        fs: Arc<dyn FileSystem>,
        data_dir: &Path,
        identity: &Identity,
        settings: &ValueSettings,
    ) -> Result<Checkpoints, Error> {
        let path = data_dir.join(DIRECTORY);
        let directory = |source| Error::Directory { path: path.clone(), source };
        match fs.create_directory(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(directory(error));
            }
            _ => fs.sync_directory(data_dir).map_err(directory)?,
        }
        // The previous process may have crashed right after renaming the manifest. Make the rename
        // durable before removing the files that it supersedes.
        fs.sync_directory(&path).map_err(directory)?;
        let mut checkpoints = Checkpoints::empty(fs, data_dir, identity, settings)?;
        if let Some(manifest) = checkpoints.latest_manifest()? {
            checkpoints.set_latest(checkpoints.load(manifest)?);
        }
        Ok(checkpoints)
    }

    /// Opens the directory after [`Error::Index`], only to [receive](Checkpoints::receive) a peer's
    /// checkpoint that is not older.
    pub fn open_for_repair(
        fs: Arc<dyn FileSystem>,
        data_dir: &Path,
        identity: &Identity,
    ) -> Result<Checkpoints, Error> {
        let mut checkpoints =
            Checkpoints::empty(fs, data_dir, identity, &ValueSettings::default())?;
        checkpoints.corrupt = checkpoints.latest_manifest()?;
        Ok(checkpoints)
    }

    /// Like [`Checkpoints::open`], but changes nothing on disk.
    pub fn read(
        fs: Arc<dyn FileSystem>,
        data_dir: &Path,
        identity: &Identity,
        settings: &ValueSettings,
    ) -> Result<Checkpoints, Error> {
        let mut checkpoints = Checkpoints::empty(fs, data_dir, identity, settings)?;
        if let Some(manifest) = checkpoints.latest_manifest()? {
            checkpoints.set_latest(checkpoints.load(manifest)?);
        }
        Ok(checkpoints)
    }

    /// The directory before its latest checkpoint is loaded.
    pub(crate) fn empty(
        fs: Arc<dyn FileSystem>,
        data_dir: &Path,
        identity: &Identity,
        settings: &ValueSettings,
    ) -> Result<Checkpoints, Error> {
        let path = data_dir.join(DIRECTORY);
        let names = list(&*fs, &path).map_err(Error::directory(&path))?;
        Ok(Checkpoints {
            data_dir: data_dir.to_owned(),
            opened: fs.open(data_dir, Access::Read).map_err(Error::directory(data_dir))?,
            fs,
            path,
            identity: identity.clone(),
            latest: None,
            loading: None,
            corrupt: None,
            shared: LatestCheckpoint::default(),
            is_replaced: false,
            next: names.iter().map(|(number, _)| number + 1).max().unwrap_or(1),
            settings: settings.clone(),
            copied: Default::default(),
            retired: BTreeMap::new(),
            hurry: ThrottleOverride::default(),
        })
    }

    fn set_latest(&mut self, found: StoredCheckpoint) {
        self.latest = Some(found);
        self.shared.set(self.latest.clone(), false);
    }

    /// Decodes the latest checkpoint's state, on top of which recovery replays the logs.
    pub fn state(&self) -> Result<CheckpointState, Error> {
        let Some(manifest) = self.manifest() else {
            return Ok(CheckpointState::default());
        };
        CheckpointState::of(manifest).map_err(|error| {
            let path = self.name(manifest.number, MANIFEST);
            match error {
                DecodeError::Newer { .. } => {
                    Error::NewerRecord { what: format!("{}: {error}", path.display()) }
                }
                DecodeError::At { .. } => Error::Checkpoint { path, why: error.to_string() },
            }
        })
    }

    fn manifest(&self) -> Option<&Manifest> {
        self.latest.as_ref().map(|found| &*found.manifest).or(self.corrupt.as_ref())
    }

    pub fn latest(&self) -> Option<&StoredCheckpoint> {
        self.latest.as_ref()
    }

    /// The data of the latest checkpoint.
    pub fn checkpoint(&self) -> Option<&Arc<Checkpoint>> {
        self.latest.as_ref().map(|found| &found.checkpoint)
    }

    pub fn settings(&self) -> &ValueSettings {
        &self.settings
    }

    /// A handle from which other threads get the latest checkpoint.
    pub fn shared(&self) -> LatestCheckpoint {
        self.shared.clone()
    }

    /// Has the next checkpoint replace the files that were removed from the directory. They stay
    /// readable while they are open, but would be lost at the next startup.
    pub fn report_missing_files(&self) {
        let (Some(checkpoint), Ok(names)) = (self.checkpoint(), self.fs.list(&self.path)) else {
            return;
        };
        let names: BTreeSet<_> = names.into_iter().collect();
        for file in checkpoint.files().keys().filter(|file| !names.contains(&file.to_string())) {
            tracing::warn!(path = %self.file(*file).display(), "a checkpoint file is missing");
            checkpoint.report_faulty(*file);
        }
    }

    /// Requests a checkpoint if the manifest on the disk is corrupt or missing. Only startup reads
    /// that file, and could then not repair it.
    pub fn scrub_manifest(&self) {
        if let Some(found) = &self.latest
            && self.is_manifest_corrupt(&found.manifest)
        {
            let path = self.name(found.manifest.number, MANIFEST);
            tracing::warn!(path = %path.display(), "the manifest is corrupt or missing");
            found.checkpoint.request_repair();
        }
    }

    fn is_manifest_corrupt(&self, manifest: &Manifest) -> bool {
        let path = self.name(manifest.number, MANIFEST);
        if let Ok(file) = self.fs.open(&path, Access::Read) {
            file.advise(Advice::ReadFromDisk);
        }
        match self.fs.read(&path) {
            Ok(bytes) => bytes != manifest.encode(),
            Err(error) => error.kind() == io::ErrorKind::NotFound || is_corruption(&error),
        }
    }

    pub(crate) fn latest_manifest(&self) -> Result<Option<Manifest>, Error> {
        let numbers = published(&*self.fs, &self.path).map_err(Error::directory(&self.path))?;
        let Some(&number) = numbers.last() else {
            if self.identity.checkpoint {
                let why = "the manifest is missing, although this member has written one".into();
                return Err(Error::Checkpoint { path: self.path.clone(), why });
            }
            return Ok(None);
        };
        let path = self.name(number, MANIFEST);
        let corrupt = |why: String| Error::Checkpoint { path: path.clone(), why };
        let manifest = read_manifest(&*self.fs, &path)?;
        if (manifest.cluster, manifest.member) != (self.identity.cluster, self.identity.member) {
            let why = format!(
                "{} is a checkpoint of member {:016x} of cluster {:016x}",
                path.display(),
                manifest.member,
                manifest.cluster
            );
            return Err(Error::NotOurs { path: self.path.clone(), why });
        }
        if manifest.cuts.len() != usize::from(self.identity.lanes) {
            return Err(corrupt(format!("it has {} lanes", manifest.cuts.len())));
        }
        Ok(Some(manifest))
    }

    pub(crate) fn load(&self, manifest: Manifest) -> Result<StoredCheckpoint, Error> {
        let path = self.name(manifest.number, MANIFEST);
        let failed = |error| match error {
            ReadError::Corrupt(source) => Error::Index { path: path.clone(), source },
            ReadError::Io { file, source } => Error::Directory { path: self.file(file), source },
        };
        let loader = self.loader(&manifest, None).map_err(failed)?;
        let blocks = loader.unloaded().len();
        let next = AtomicUsize::new(0);
        thread::scope(|scope| {
            // `finish` loads what these leave, and reports the errors.
            let load = || {
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Relaxed));
                numbers.take_while(|number| *number < blocks).for_each(|it| _ = loader.load(it));
            };
            for _ in 0..(blocks / BLOCKS_PER_LOADER).min(LOADERS_MAX) {
                let _ = thread::Builder::new().name("load-index".into()).spawn_scoped(scope, load);
            }
        });
        let checkpoint = loader.finish().map_err(failed)?;
        Ok(StoredCheckpoint { manifest: Arc::new(manifest), checkpoint: Arc::new(checkpoint) })
    }

    fn loader<'a>(
        &'a self,
        manifest: &Manifest,
        previous: Option<&'a Checkpoint>,
    ) -> Result<CheckpointLoader<'a>, ReadError> {
        let open = |file| self.open_file(file);
        CheckpointLoader::new(
            manifest.at,
            manifest.contents.clone(),
            (&self.settings, previous),
            &open,
        )
    }

    fn open_file(&self, file: FileId) -> io::Result<Arc<dyn CheckpointFile>> {
        DirectFile::open(&*self.fs, &self.file(file))
    }

    /// Builds the next checkpoint. On return it is durable and has been read back. Obsolete files,
    /// and any leftovers of a failed attempt, stay until [`Checkpoints::tidy_up`].
    ///
    /// If the result [is partial](Checkpoint::is_partial), nothing is published yet. The caller
    /// releases the old checkpoint, and repeats the call with the partial one in `build`.
    pub fn build(&mut self, build: &CheckpointBuild) -> Result<StoredCheckpoint, BuildError> {
        self.settings.workers.set_threads(build.threads);
        let built = self.build_next(build);
        // Also after a failure, so that a waiting peer requests another build.
        self.shared.set(self.latest.clone(), self.loading.is_some() && built.is_ok());
        built
    }

    fn build_next(&mut self, build: &CheckpointBuild) -> Result<StoredCheckpoint, BuildError> {
        assert!(self.corrupt.is_none(), "the build would lack the keys of the corrupt checkpoint");
        if self.is_replaced {
            probe("a build follows a copied checkpoint");
            return Err(BuildError::Replaced);
        }
        self.check_in_place().map_err(failed_in(&self.data_dir))?;
        if build.checkpoint.is_some() {
            // Then nothing can fail after the publication, and a retry starts from `latest`.
            self.record_in_identity()?;
        }
        self.copied.discard_if_superseded(build.at);
        // A reader may have closed an old checkpoint since the last cleanup.
        if self.has_retired_files() {
            self.tidy_up();
        }
        // Cleaning frees nothing while a backup holds the old files, so it must not go on taking space.
        let held = self.retired.values().filter_map(Weak::upgrade);
        let held_bytes: u64 = held.map(|file| file.len_bytes()).sum();
        let space_bytes = self.space_bytes()?.saturating_sub(held_bytes);
        let found = match self.try_build(build, space_bytes) {
            // Others use the disk too. Segments without a live value go even without cleaning.
            Err(error) if error.is_full() => {
                self.copied.discard();
                self.tidy_up();
                self.try_build(build, 0)
            }
            built => built,
        }?;
        if let Some(before) = self.latest.replace(found.clone()) {
            let old = before.checkpoint.files();
            let new = found.checkpoint.files();
            let unused = old.iter().filter(|(id, _)| !new.contains_key(id));
            self.retired.extend(unused.map(|(id, file)| (*id, Arc::downgrade(file))));
        }
        // The checkpoint is published even if this fails, so cleanup must already know it.
        self.record_in_identity()?;
        Ok(found)
    }

    /// Takes the next step of `loading`, or else writes a checkpoint and takes its first.
    fn try_build(
        &mut self,
        build: &CheckpointBuild,
        space_bytes: u64,
    ) -> Result<StoredCheckpoint, BuildError> {
        let previous = build.checkpoint.as_deref();
        let Some(manifest) = self.loading.take() else {
            probe_if(
                "a build starts from a partial checkpoint",
                previous.is_some_and(Checkpoint::is_partial),
            );
            // Never reuse a number: a failed attempt may have left its manifest behind.
            let number = self.next;
            self.next += 1;
            return self
                .make(number, build, space_bytes)
                .inspect_err(|_| self.discard_or_warn(number));
        };
        assert_eq!(manifest.position(), build.at, "a step continues the same build");
        let number = manifest.number;
        let loaded = self.load_step(&manifest, previous).map_err(read_back_error);
        let found = loaded.and_then(|checkpoint| self.end_step(&manifest, checkpoint));
        let found = found.inspect_err(|_| self.discard_or_warn(number));
        // After a failure the next build starts over, unless only the manifest has found no room.
        // Starting over could need room for the whole index. A later compaction then has to wait.
        if found.as_ref().map_or_else(BuildError::is_full, |it| it.checkpoint.is_partial()) {
            self.loading = Some(manifest);
        }
        found
    }

    /// The disk space that new checkpoint files may take.
    fn space_bytes(&self) -> Result<u64, BuildError> {
        let free_bytes = self.fs.free_bytes(&self.path).map_err(failed_in(&self.path))?;
        Ok(free_bytes - (free_bytes / 4).min(LOG_ROOM_BYTES))
    }

    /// Whether files wait for a reader to close them. [`Checkpoints::tidy_up`] then removes them.
    pub fn has_retired_files(&self) -> bool {
        !self.retired.is_empty()
    }

    /// Fails if an operator has moved the `member` directory. Its path may now hold another
    /// directory, intended for the next startup.
    fn check_in_place(&self) -> io::Result<()> {
        if self.opened.id()? == self.fs.open(&self.data_dir, Access::Read)?.id()? {
            Ok(())
        } else {
            Err(io::Error::other("it was replaced while this member was running"))
        }
    }

    /// Updates the cached identity, which changes if logs are created after this directory was
    /// opened.
    pub fn set_identity(&mut self, identity: &Identity) {
        self.identity.clone_from(identity);
    }

    /// Records in the identity file that a checkpoint exists. From then on, startup fails without
    /// one.
    fn record_in_identity(&mut self) -> Result<(), BuildError> {
        if !self.identity.checkpoint {
            let noted = Identity { checkpoint: true, ..self.identity.clone() };
            identity::write(&*self.fs, &self.data_dir, &noted)
                .map_err(failed_in(&self.data_dir))?;
            self.identity = noted;
        }
        Ok(())
    }

    /// Writes checkpoint `number`, and takes the first step of reading it back.
    fn make(
        &mut self,
        number: u64,
        build: &CheckpointBuild,
        space_bytes: u64,
    ) -> Result<StoredCheckpoint, BuildError> {
        let new_bytes: usize = build.layers.iter().map(|layer| layer.logical_bytes()).sum();
        let previous = build.checkpoint.as_deref();
        let expected_bytes = previous.map_or(0, Checkpoint::block_bytes) + new_bytes as u64;
        let mut writer =
            CheckpointWriter::new(&*self.fs, &self.path, number, self.pace(), expected_bytes);
        let contents = build.contents(&mut writer, &self.settings, space_bytes)?;
        writer.finish()?;
        let Identity { cluster, member, .. } = self.identity;
        let manifest = build.manifest(number, cluster, member, contents);
        // Everything that can fail comes before the manifest is published.
        let checkpoint = self.read_back(&manifest, previous).map_err(read_back_error)?;
        let found = self.end_step(&manifest, checkpoint)?;
        self.loading = found.checkpoint.is_partial().then_some(manifest);
        Ok(found)
    }

    /// Publishes `manifest` if `checkpoint` is complete.
    fn end_step(
        &self,
        manifest: &Manifest,
        checkpoint: Checkpoint,
    ) -> Result<StoredCheckpoint, BuildError> {
        let checkpoint = Arc::new(checkpoint);
        if checkpoint.is_partial() {
            probe("a checkpoint is loaded in steps");
            let published = self.latest.as_ref().expect("it has blocks of an earlier checkpoint");
            // Cleanup keeps only the files of the latest checkpoint.
            let has = |file| checkpoint.files().contains_key(file);
            assert!(published.checkpoint.files().keys().all(has), "it has all published files");
            return Ok(StoredCheckpoint { manifest: Arc::clone(&published.manifest), checkpoint });
        }
        // Loading has dropped the segments that are empty by now.
        let manifest = Manifest { contents: checkpoint.contents().clone(), ..manifest.clone() };
        self.publish(&manifest)?;
        Ok(StoredCheckpoint { manifest: Arc::new(manifest), checkpoint })
    }

    /// Loads the first step of the new blocks, and verifies all new segments. They were written with
    /// `O_DIRECT`, so this reads from the disk.
    fn read_back(
        &self,
        manifest: &Manifest,
        previous: Option<&Checkpoint>,
    ) -> Result<Checkpoint, ReadError> {
        let checkpoint = self.load_step(manifest, previous)?;
        let mut pace = self.pace();
        let segments = checkpoint.contents().segments.iter();
        let new: Vec<_> =
            segments.filter(|descriptor| descriptor.file == manifest.number).collect();
        for (done, descriptor) in new.iter().enumerate() {
            FilePart::segment(descriptor)
                .check(&checkpoint, &mut || pace.pause((75 + 25 * done / new.len()) as u8))?;
        }
        Ok(checkpoint)
    }

    fn load_step(
        &self,
        manifest: &Manifest,
        previous: Option<&Checkpoint>,
    ) -> Result<Checkpoint, ReadError> {
        let mut pace = self.pace();
        self.loader(manifest, previous)?.step(&mut |percent| pace.pause((50 + percent / 4) as u8))
    }

    /// Writes the manifest and renames it into place. All its files must be durable.
    pub(crate) fn publish(&self, manifest: &Manifest) -> Result<(), BuildError> {
        // Syncing a file has not made its name durable.
        self.fs.sync_directory(&self.path).map_err(failed_in(&self.path))?;
        let new = self.name(manifest.number, NEW);
        let path = self.name(manifest.number, MANIFEST);
        self.fs.replace(&path, &new, &manifest.encode()).map_err(failed_in(&path))
    }

    pub fn hurry(&self) -> ThrottleOverride {
        self.hurry.clone()
    }

    fn pace(&self) -> Throttle {
        Throttle::new(self.hurry.clone())
    }

    pub fn file(&self, file: FileId) -> PathBuf {
        self.path.join(file.to_string())
    }

    fn name(&self, number: u64, kind: &str) -> PathBuf {
        named(&self.path, number, kind)
    }

    /// [Estimates](sizing::index_bytes) the index of the latest checkpoint of a member's directory.
    /// Reads only its manifest.
    pub fn stored_index_bytes(
        fs: Arc<dyn FileSystem>,
        path: &Path,
        identity: &Identity,
    ) -> Result<u64, Error> {
        let checkpoints = Checkpoints::empty(fs, path, identity, &ValueSettings::default())?;
        let manifest = checkpoints.latest_manifest()?;
        Ok(manifest.map_or(0, |it| sizing::index_bytes(&it.contents)))
    }
}

fn read_back_error(error: ReadError) -> BuildError {
    match error {
        ReadError::Corrupt(corruption) => BuildError::ReadBack(corruption),
        error => error.into(),
    }
}

pub(crate) fn read_manifest(fs: &dyn FileSystem, path: &Path) -> Result<Manifest, Error> {
    use ManifestError::{Newer, Older};
    let bytes = fs.read(path).map_err(Error::directory(path))?;
    let path = path.to_owned();
    Manifest::decode(&bytes).map_err(|error| match error {
        Newer { found } => Error::NewerFormat { path, found, supported: Manifest::VERSION },
        Older { found } => Error::OlderRelease { path, what: format!("the format {found}") },
        error => Error::Checkpoint { path, why: error.to_string() },
    })
}

fn failed_in(path: &Path) -> impl FnOnce(io::Error) -> BuildError + use<> {
    let path = path.to_owned();
    move |source| BuildError::Io { path, source }
}

#[cfg(test)]
mod tests;
