//! Manages a data directory's checkpoint files. A new checkpoint is written while the member runs,
//! read back and verified, renamed into place, and mapped. Obsolete files are then removed.
//!
//! ```text
//! NNNNNNNNNNNN.manifest       checkpoint N; the highest N is used; gets this name once its blocks are durable
//! NNNNNNNNNNNN.blocks         blocks that checkpoint N wrote; later manifests may refer to them, too
//! NNNNNNNNNNNN.manifest.new   incomplete; removed at startup, along with unreferenced block files
//! ```
//!
//! A checkpoint's *image* (`Base`) is its key-value data, read from the mapped blocks. Readers may
//! keep using an older image after a new checkpoint is built. A block file is immutable once a
//! manifest refers to it, except that holes are punched for blocks that no image needs. A file that
//! the latest manifest does not refer to is removed once it is unmapped.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Instant;

use cored_engine::CheckpointBuild;
use cored_engine::checkpoint_format::{ALIGN_BYTES, Manifest, ManifestError};
use cored_engine::replay::CheckpointState;
use cored_store::mvcc::base::{Base, BlockRef, CorruptBlock, Image, MappedBlocks};
use cored_store::mvcc::build::{self, Sink};
use cored_store::probe::probe;
use cored_store::redo::DecodeError;
use cored_wal::Buffer;
use cored_wal::disk::is_full;

use super::data_dir::{self, Identity};
use super::file_system::{Access, Advice, File, FileSystem};
use crate::Error;

mod block_file;
pub mod latest;
mod reclaim;
mod repair;
pub mod transfer;

pub use block_file::ThrottleOverride;
use block_file::{BlockFile, Throttle};
use latest::LatestCheckpoint;

pub const DIRECTORY: &str = "checkpoint";

const MANIFEST: &str = "manifest";
const BLOCKS: &str = "blocks";
const NEW: &str = "manifest.new";

/// Size of one write. Kept small, because a WAL write may have to wait behind it.
const WRITE_BYTES: usize = 128 << 10;

/// Throttling factor: after each unit of work the thread sleeps this many times as long as the work
/// took. When the cores are busy, both the work and the pauses get longer.
const PAUSE_FACTOR: u32 = 2;

/// Above this many block files, those with the fewest live bytes are merged into the new file.
const FILES_MAX: usize = 32;

/// A checkpoint whose blocks are mapped.
#[derive(Clone, Debug)]
pub struct MappedCheckpoint {
    pub manifest: Arc<Manifest>,
    pub base: Arc<Base>,
}

/// An error building a checkpoint. The previous one remains valid.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// A block of the previous image that the new one needs is corrupt.
    #[error(transparent)]
    Corrupt(#[from] CorruptBlock),
    /// A block read back differently from how it was written.
    #[error("{path}: the block at {offset} reads back differently from what was written")]
    ReadBack { path: PathBuf, offset: u64 },
    #[error("the member is about to restart from another member's checkpoint")]
    Replaced,
}

impl BuildError {
    pub fn is_full(&self) -> bool {
        matches!(self, BuildError::Io { source, .. } if is_full(source))
    }
}

/// A published manifest, its mapped files, and the image.
type PublishedCheckpoint = (Manifest, BTreeMap<u64, MappedBlocks>, Base);

/// The checkpoints of one data directory.
pub struct Checkpoints {
    fs: Arc<dyn FileSystem>,
    /// The `member` directory's path and open handle.
    data_dir: PathBuf,
    opened: Box<dyn File>,
    path: PathBuf,
    identity: Identity,
    latest: Option<MappedCheckpoint>,
    /// `latest`, for other threads.
    shared: LatestCheckpoint,
    /// Whether a peer's checkpoint has superseded `latest`. A build would start from the old,
    /// possibly corrupt image, and supersede the peer's in turn.
    is_replaced: bool,
    next: u64,
    /// The latest image's block files.
    files: BTreeMap<u64, MappedBlocks>,
    /// Earlier images that may still be in use.
    older: Vec<Weak<Base>>,
    /// Block files used only by earlier images. They must not be truncated while mapped.
    retired: BTreeMap<u64, Weak<dyn Image>>,
    hurry: ThrottleOverride,
}

impl Checkpoints {
    /// Opens the checkpoint directory, creating it if needed, and loads the latest checkpoint.
    /// Leftovers from an interrupted process are removed later by [`Checkpoints::tidy_up`], because
    /// that can be slow.
    ///
    /// # Errors
    /// [`Error::Checkpoint`] if the latest checkpoint is corrupt. An older one cannot replace it,
    /// because the logs no longer hold the entries in between. Also [`Error::Directory`],
    /// [`Error::NewerFormat`] and [`Error::NotOurs`].
    pub fn open(
        fs: Arc<dyn FileSystem>,
        data_dir: &Path,
        identity: &Identity,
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
        Checkpoints::read(fs, data_dir, identity)
    }

    /// Like [`Checkpoints::open`], but changes nothing on disk.
    pub fn read(
        fs: Arc<dyn FileSystem>,
        data_dir: &Path,
        identity: &Identity,
    ) -> Result<Checkpoints, Error> {
        let path = data_dir.join(DIRECTORY);
        let names = match list(&*fs, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|source| Error::Directory { path: path.clone(), source })?,
        };
        let mut checkpoints = Checkpoints {
            data_dir: data_dir.to_owned(),
            opened: fs
                .open(data_dir, Access::Read)
                .map_err(|source| Error::Directory { path: data_dir.to_owned(), source })?,
            fs,
            path,
            identity: identity.clone(),
            latest: None,
            shared: LatestCheckpoint::default(),
            is_replaced: false,
            next: names.iter().map(|(number, _)| number + 1).max().unwrap_or(1),
            files: BTreeMap::new(),
            older: Vec::new(),
            retired: BTreeMap::new(),
            hurry: ThrottleOverride::default(),
        };
        let latest = names.iter().filter(|(_, kind)| kind == MANIFEST).map(|(number, _)| *number);
        match latest.max() {
            Some(number) => checkpoints.latest = Some(checkpoints.load(number)?),
            None if identity.checkpoint => {
                let why =
                    "the manifest is missing, although this member has written one".to_owned();
                return Err(Error::Checkpoint { path: checkpoints.path, why });
            }
            None => {}
        }
        checkpoints.shared.set(checkpoints.latest.clone());
        Ok(checkpoints)
    }

    /// Decodes the latest checkpoint's state, on top of which recovery replays the logs.
    pub fn state(&self) -> Result<CheckpointState, Error> {
        let Some(MappedCheckpoint { manifest, .. }) = &self.latest else {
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

    pub fn latest(&self) -> Option<&MappedCheckpoint> {
        self.latest.as_ref()
    }

    /// A handle from which other threads get the latest checkpoint.
    pub fn shared(&self) -> LatestCheckpoint {
        self.shared.clone()
    }

    fn load(&mut self, number: u64) -> Result<MappedCheckpoint, Error> {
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
        let files = self.map(&manifest.blocks).map_err(|error| corrupt(error.to_string()))?;
        let base = Base::open(manifest.at, manifest.blocks.clone(), files.clone());
        let base = Arc::new(base.map_err(|error| corrupt(error.to_string()))?);
        self.files = files;
        Ok(MappedCheckpoint { manifest: Arc::new(manifest), base })
    }

    /// Builds the next checkpoint. On return it is durable and has been read back. Obsolete files,
    /// and any leftovers of a failed attempt, stay until [`Checkpoints::tidy_up`].
    pub fn build(&mut self, build: &CheckpointBuild) -> Result<MappedCheckpoint, BuildError> {
        let built = self.build_next(build);
        // Also after a failure, so that a waiting peer requests another build.
        self.shared.set(self.latest.clone());
        built
    }

    fn build_next(&mut self, build: &CheckpointBuild) -> Result<MappedCheckpoint, BuildError> {
        if self.is_replaced {
            probe("a build follows a copied checkpoint");
            return Err(BuildError::Replaced);
        }
        self.check_in_place().map_err(failed_in(&self.data_dir))?;
        // Never reuse a number: a failed attempt may have left its manifest behind.
        let number = self.next;
        self.next += 1;
        let result = self.make(number, build);
        if result.is_err()
            && let Err(error) = self.discard(number)
        {
            tracing::warn!(%error, number, "cannot remove an incomplete checkpoint");
        }
        let (manifest, files, base) = result?;
        for (file, mapped) in std::mem::replace(&mut self.files, files) {
            if !self.files.contains_key(&file) {
                self.retired.insert(file, Arc::downgrade(&mapped));
            }
        }
        let found = MappedCheckpoint { manifest: Arc::new(manifest), base: Arc::new(base) };
        if let Some(before) = self.latest.replace(found.clone()) {
            self.older.push(Arc::downgrade(&before.base));
        }
        // The checkpoint is published even if this fails, so cleanup must already know it.
        self.record_in_identity()?;
        Ok(found)
    }

    /// Fails if an operator has moved the `member` directory. Its path may now hold another
    /// directory, intended for the next startup.
    fn check_in_place(&self) -> io::Result<()> {
        match self.opened.id()? == self.fs.open(&self.data_dir, Access::Read)?.id()? {
            true => Ok(()),
            false => Err(io::Error::other("it was replaced while this member was running")),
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
            data_dir::write(&*self.fs, &self.data_dir, &noted)
                .map_err(failed_in(&self.data_dir))?;
            self.identity = noted;
        }
        Ok(())
    }

    /// Writes checkpoint `number`, publishes its manifest, and maps its blocks.
    fn make(
        &self,
        number: u64,
        build: &CheckpointBuild,
    ) -> Result<PublishedCheckpoint, BuildError> {
        let written = self.write(number, &self.name(number, BLOCKS), build)?;
        let Identity { cluster, member, .. } = self.identity;
        let manifest = build.manifest(number, cluster, member, written);
        // Everything that can fail comes before the manifest is published.
        let files = self.map(&manifest.blocks).map_err(failed_in(&self.path))?;
        let mut base = Base::open(manifest.at, manifest.blocks.clone(), files.clone())?;
        if let Some(before) = &build.base {
            base.inherit_checks(before);
        }
        self.read_back(number, &base)?;
        self.publish(&manifest)?;
        Ok((manifest, files, base))
    }

    /// Writes the new blocks, and returns the references to all blocks of the image.
    fn write(
        &self,
        number: u64,
        path: &Path,
        build: &CheckpointBuild,
    ) -> Result<Vec<BlockRef>, BuildError> {
        let base_bytes = build.base.as_ref().map_or(0, |base| base.file_bytes());
        let mut file =
            BlockFile::create(&*self.fs, number, path.to_owned(), self.pace(), base_bytes)?;
        let mut rows = build.image(&mut file).map_err(|error| match error {
            build::Error::Sink(error) => error,
            build::Error::Corrupt(corrupt) => corrupt.into(),
        })?;
        if let Some(base) = &build.base {
            self.merge_small_files(&mut rows, base, &mut file)?;
        }
        let any = file.finish()?;
        if !any {
            self.fs.remove(path).map_err(failed_in(path))?;
        }
        Ok(rows)
    }

    /// Reads back and validates the blocks of the new file `number`, so that the cores need not
    /// validate them on first use. The file was written with `O_DIRECT`, so this reads from the
    /// disk.
    ///
    /// This also warms the page cache, so that reads do not slow down when the cores switch to the
    /// new image. If the image exceeds memory, only the part of each block that key lookups need is
    /// cached.
    fn read_back(&self, number: u64, base: &Base) -> Result<(), BuildError> {
        let is_new = |(_, row): &(usize, &BlockRef)| row.file == number;
        let mut new = base.blocks().iter().enumerate().filter(is_new).peekable();
        if new.peek().is_none() {
            return Ok(());
        }
        let path = self.name(number, BLOCKS);
        let file = self.fs.open(&path, Access::Read).map_err(failed_in(&path))?;
        // In case the file system has ignored `O_DIRECT`.
        file.advise(Advice::ReadFromDisk);
        let lacks_memory = base.file_bytes() > self.fs.cache_bytes();
        if lacks_memory {
            file.advise(Advice::Direct);
        }
        let mut pace = self.pace();
        for (block, row) in new {
            let bytes = read_block(&*file, &path, row)?;
            let entries_end = base.verify_bytes(block, &bytes[..row.len as usize])?;
            if lacks_memory {
                base.will_read(block, entries_end);
            }
            pace.pause((50 + 50 * block / base.blocks().len()) as u8);
        }
        Ok(())
    }

    /// Reads and verifies block `number` of the latest image, bypassing the page cache. Returns
    /// `false` if there is no such block. A corrupt block is reported to the image even if the page
    /// cache still holds a good copy, because that copy may be gone after a restart.
    pub fn scrub(&self, number: usize) -> Result<bool, BuildError> {
        let Some(MappedCheckpoint { manifest, base }) = &self.latest else { return Ok(false) };
        let Some(row) = manifest.blocks.get(number) else { return Ok(false) };
        let path = self.name(row.file, BLOCKS);
        let file = self.fs.open(&path, Access::Read).map_err(failed_in(&path));
        let file = file.inspect(|file| file.advise(Advice::Direct));
        file.and_then(|file| read_block(&*file, &path, row)).inspect_err(|error| {
            let is_corrupt = match error {
                BuildError::Io { source, .. } => is_corruption(source),
                BuildError::Corrupt(_) | BuildError::ReadBack { .. } => true,
                BuildError::Replaced => false,
            };
            if is_corrupt {
                base.report_corrupt(number);
            }
        })?;
        Ok(true)
    }

    /// If there are more than [`FILES_MAX`] files, moves the blocks of those with the fewest live
    /// bytes to `into`.
    fn merge_small_files(
        &self,
        rows: &mut [BlockRef],
        base: &Base,
        into: &mut BlockFile,
    ) -> Result<(), BuildError> {
        let mut live: BTreeMap<u64, u64> = BTreeMap::new();
        for row in rows.iter().filter(|row| row.file != into.number) {
            *live.entry(row.file).or_default() += u64::from(row.len);
        }
        let mut by_size: Vec<(u64, u64)> =
            live.into_iter().map(|(file, len)| (len, file)).collect();
        by_size.sort_unstable();
        let too_many = by_size.len().saturating_sub(FILES_MAX);
        for (_, file) in by_size.into_iter().take(too_many) {
            let bytes = &self.files[&file];
            for row in rows.iter_mut().filter(|row| row.file == file) {
                bytes.will_read(row.part());
                let block = &bytes.bytes()[row.part()];
                if crc32c::crc32c(block) != row.crc {
                    // Checking the image's block records the fault.
                    let is_same = |old: &BlockRef| (old.file, old.offset) == (file, row.offset);
                    let number = base.blocks().iter().position(is_same);
                    number.map_or(Ok(()), |number| base.check_block(number))?;
                    return Err(BuildError::ReadBack {
                        path: self.name(file, BLOCKS),
                        offset: row.offset,
                    });
                }
                (row.file, row.offset) = into.block(block)?;
            }
        }
        Ok(())
    }

    /// Writes the manifest and renames it into place. All its blocks must be durable.
    fn publish(&self, manifest: &Manifest) -> Result<(), BuildError> {
        // Syncing the block file has not made its name durable.
        self.fs.sync_directory(&self.path).map_err(failed_in(&self.path))?;
        let (new, path) = (self.name(manifest.number, NEW), self.name(manifest.number, MANIFEST));
        self.fs.replace(&path, &new, &manifest.encode()).map_err(failed_in(&path))
    }

    /// Maps the files that hold these blocks, reusing existing mappings.
    fn map(&self, rows: &[BlockRef]) -> io::Result<BTreeMap<u64, MappedBlocks>> {
        let mut files = BTreeMap::new();
        for row in rows {
            if files.contains_key(&row.file) {
                continue;
            }
            let mapped = match self.files.get(&row.file) {
                Some(mapped) => Arc::clone(mapped),
                None => {
                    let path = self.name(row.file, BLOCKS);
                    let named = |error: io::Error| {
                        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
                    };
                    self.fs.map(&path).map_err(named)?
                }
            };
            files.insert(row.file, mapped);
        }
        Ok(files)
    }

    pub fn hurry(&self) -> ThrottleOverride {
        self.hurry.clone()
    }

    fn pace(&self) -> Throttle {
        Throttle { began: Instant::now(), hurry: self.hurry.clone() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    fn name(&self, number: u64, kind: &str) -> PathBuf {
        named(&self.path, number, kind)
    }
}

fn named(path: &Path, number: u64, kind: &str) -> PathBuf {
    path.join(format!("{number:012}.{kind}"))
}

pub fn block_file(path: &Path, number: u64) -> PathBuf {
    named(path, number, BLOCKS)
}

pub(crate) fn manifest_file(path: &Path, number: u64) -> PathBuf {
    named(path, number, MANIFEST)
}

pub(crate) fn read_manifest(fs: &dyn FileSystem, path: &Path) -> Result<Manifest, Error> {
    let path = || path.to_owned();
    let bytes = fs.read(&path()).map_err(|source| Error::Directory { path: path(), source })?;
    Manifest::decode(&bytes).map_err(|error| match error {
        ManifestError::Newer { found } => {
            Error::NewerFormat { path: path(), found, supported: Manifest::VERSION }
        }
        error => Error::Checkpoint { path: path(), why: error.to_string() },
    })
}

/// Lists the numbers of all published checkpoints. A missing directory counts as empty.
pub(crate) fn published(fs: &dyn FileSystem, path: &Path) -> io::Result<Vec<u64>> {
    let mut found = match list(fs, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        found => found?,
    };
    found.retain(|(_, kind)| kind == MANIFEST);
    found.sort_unstable();
    Ok(found.into_iter().map(|(number, _)| number).collect())
}

/// Lists the number and extension of every checkpoint file.
fn list(fs: &dyn FileSystem, path: &Path) -> io::Result<Vec<(u64, String)>> {
    let mut found = Vec::new();
    for name in fs.list(path)? {
        if let Some((number, kind)) = name.split_once('.')
            && let Ok(number) = number.parse()
            && [MANIFEST, BLOCKS, NEW].contains(&kind)
        {
            found.push((number, kind.to_owned()));
        }
    }
    Ok(found)
}

fn failed_in(path: &Path) -> impl FnOnce(io::Error) -> BuildError + use<> {
    let path = path.to_owned();
    move |source| BuildError::Io { path, source }
}

/// Returns whether a read error indicates corruption. Other errors, such as too many open files,
/// say nothing about the data.
fn is_corruption(error: &io::Error) -> bool {
    use io::ErrorKind::{NotFound, UnexpectedEof};
    // With direct I/O a bad sector yields `ENODATA`. File systems use various codes for checksum
    // mismatches.
    let of_disk =
        [libc::EIO, libc::ENODATA, libc::EREMOTEIO, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN];
    matches!(error.kind(), NotFound | UnexpectedEof)
        || error.raw_os_error().is_some_and(|code| of_disk.contains(&code))
}

/// Reads a block, including its padding, and verifies its checksum.
fn read_block(file: &dyn File, path: &Path, row: &BlockRef) -> Result<Buffer, BuildError> {
    let len = row.len as usize;
    let mut buffer = Buffer::zeroed(len.next_multiple_of(ALIGN_BYTES as usize));
    file.read_at(&mut buffer, row.offset).map_err(failed_in(path))?;
    if crc32c::crc32c(&buffer[..len]) != row.crc {
        return Err(BuildError::ReadBack { path: path.to_owned(), offset: row.offset });
    }
    Ok(buffer)
}

#[cfg(test)]
mod tests;
