//! A file system in memory, for checkpoints and the identity file. It loses what was not synced
//! when the power fails, and any call can fail or be the last one before a crash.
//!
//! After a power loss, each file has a prefix of its unsynced changes, the last one possibly torn.
//! Each unsynced change of a directory is kept or lost independently of the others, since POSIX
//! promises no order.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use cored_disk::file_system::{Access, Advice, File, FileSystem};
use cored_wal::testing::Crash;

use super::Random;

/// A handle. Clones share the files.
#[derive(Clone, Debug)]
pub(super) struct MemoryFileSystem(Arc<Mutex<State>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The call fails with an I/O error, and has no effect.
    Error,
    /// The call fails for lack of space, and has no effect.
    Full,
    /// The process dies before the call. It and all later calls fail without effect, until the
    /// caller notices and calls [`MemoryFileSystem::crash`].
    Crash(Crash),
}

type Names = BTreeMap<PathBuf, usize>;

#[derive(Clone, Debug)]
struct State {
    random: Random,
    /// The inode number of each file and directory.
    names: Names,
    durable_names: Names,
    /// The changes that lead from `durable_names` to `names`, oldest first.
    unsynced_names: Vec<NameChange>,
    inodes: Vec<Inode>,
    /// A fault, and the number of calls that succeed before it.
    planned: Option<(u64, Fault)>,
    /// The number of syncs that succeed before the power fails.
    syncs_left: Option<u64>,
    calls: u64,
    written_bytes: u64,
}

/// Atomically removes one name and adds another, in the same directory.
#[derive(Clone, Debug)]
struct NameChange {
    removed: Option<PathBuf>,
    added: Option<(PathBuf, usize)>,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    content: Content,
    durable: Content,
    /// The changes that lead from `durable` to `content`, oldest first.
    unsynced: Vec<Change>,
}

#[derive(Clone, Debug, Default)]
struct Content(Arc<Vec<u8>>);

#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate(usize),
}

impl MemoryFileSystem {
    /// A file system with one empty directory, `root`.
    pub(super) fn new(root: &Path, seed: u64) -> MemoryFileSystem {
        let names = Names::from([(root.to_owned(), 0)]);
        MemoryFileSystem(Arc::new(Mutex::new(State {
            random: Random::new(seed),
            durable_names: names.clone(),
            names,
            unsynced_names: Vec::new(),
            inodes: vec![Inode::default()],
            planned: None,
            syncs_left: None,
            calls: 0,
            written_bytes: 0,
        })))
    }

    /// The number of calls so far.
    pub(super) fn calls(&self) -> u64 {
        self.state().calls
    }

    /// The size of all writes so far.
    pub(super) fn written_bytes(&self) -> u64 {
        self.state().written_bytes
    }

    /// Schedules a fault after `calls` more calls.
    pub(super) fn plan(&self, calls: u64, fault: Fault) {
        self.state().planned = Some((calls, fault));
    }

    /// Schedules a power loss when it can lose the most: at the start of a sync, after `syncs`
    /// others.
    pub(super) fn plan_power_loss_at_sync(&self, syncs: u64) {
        self.state().syncs_left = Some(syncs);
    }

    /// Cancels the planned fault. Returns the crash, if the process has died.
    pub(super) fn end_plan(&self) -> Option<Crash> {
        self.state().syncs_left = None;
        match self.state().planned.take() {
            Some((0, Fault::Crash(how))) => Some(how),
            _ => None,
        }
    }

    /// Returns the files that the next process finds. Leaves these ones unchanged.
    pub(super) fn crash(&self, how: Crash) -> MemoryFileSystem {
        let mut state = State { planned: None, ..self.state().clone() };
        if how == Crash::Power {
            state.lose_power();
        }
        state.free_unnamed();
        MemoryFileSystem(Arc::new(Mutex::new(state)))
    }

    /// The length of a file, if it exists. This does not count as a call.
    pub(super) fn peek_len_bytes(&self, path: &Path) -> Option<u64> {
        let state = self.state();
        let number = state.find(path).ok()?;
        Some(state.inodes[number].content.0.len() as u64)
    }

    /// Flips a bit of a file on the disk.
    pub(super) fn flip_bit(&self, path: &Path, offset: usize) {
        let mut state = self.state();
        let number = state.find(path).expect("the file exists");
        let inode = &mut state.inodes[number];
        for content in [&mut inode.content, &mut inode.durable] {
            Arc::make_mut(&mut content.0)[offset] ^= 1;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("one thread uses it")
    }

    fn count_sync(&self) {
        let mut state = self.state();
        if state.syncs_left == Some(0) {
            state.planned = Some((0, Fault::Crash(Crash::Power)));
        }
        state.syncs_left = state.syncs_left.and_then(|left| left.checked_sub(1));
    }

    /// Starts a call, which fails if a fault is due.
    fn call(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state();
        state.calls += 1;
        match &mut state.planned {
            None => {}
            Some((calls @ 1.., _)) => *calls -= 1,
            Some((0, Fault::Crash(_))) => return Err(io::Error::other("the process has died")),
            Some((0, fault)) => {
                let is_full = *fault == Fault::Full;
                state.planned = None;
                let kind = if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
                return Err(kind.into());
            }
        }
        Ok(state)
    }
}

impl State {
    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or(io::ErrorKind::NotFound.into())
    }

    fn create(&mut self, path: &Path) -> io::Result<usize> {
        self.find(path.parent().unwrap_or(path))?;
        let number = self.inodes.len();
        self.inodes.push(Inode::default());
        self.change_names(NameChange { removed: None, added: Some((path.to_owned(), number)) });
        Ok(number)
    }

    fn change_names(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn lose_power(&mut self) {
        let State { random, durable_names, .. } = self;
        for change in self.unsynced_names.drain(..) {
            if random.coin() {
                change.apply(durable_names);
            }
        }
        // A lost directory takes its files with it. Parents sort before their children.
        self.names.clear();
        for (path, number) in std::mem::take(durable_names) {
            if number == 0 || path.parent().is_some_and(|it| durable_names.contains_key(it)) {
                durable_names.insert(path, number);
            }
        }
        self.names.clone_from(durable_names);
        for inode in self.inodes.iter_mut().filter(|inode| !inode.unsynced.is_empty()) {
            inode.unsynced.truncate(random.index(inode.unsynced.len() + 1));
            if let Some(Change::Write { bytes, .. }) = inode.unsynced.last_mut()
                && random.coin()
            {
                bytes.truncate(random.index(bytes.len() + 1));
            }
            inode.unsynced.drain(..).for_each(|change| inode.durable.apply(&change));
            inode.content = inode.durable.clone();
        }
    }

    /// Frees the content of files that have no name, and cannot get one back by a power loss.
    fn free_unnamed(&mut self) {
        let mut is_named = vec![false; self.inodes.len()];
        let added = self.unsynced_names.iter().filter_map(|change| change.added.as_ref());
        for number in self.durable_names.values().chain(added.map(|(_, number)| number)) {
            is_named[*number] = true;
        }
        for (inode, _) in self.inodes.iter_mut().zip(is_named).filter(|(_, is_named)| !is_named) {
            *inode = Inode::default();
        }
    }
}

impl NameChange {
    fn apply(&self, names: &mut Names) {
        if let Some(path) = &self.removed {
            names.remove(path);
        }
        names.extend(self.added.clone());
    }

    fn is_in(&self, directory: &Path) -> bool {
        let path = self.removed.as_ref().or(self.added.as_ref().map(|(path, _)| path));
        path.and_then(|path| path.parent()) == Some(directory)
    }
}

impl Inode {
    fn change(&mut self, change: Change) {
        self.content.apply(&change);
        self.unsynced.push(change);
    }
}

impl Content {
    fn apply(&mut self, change: &Change) {
        let content = Arc::make_mut(&mut self.0);
        match change {
            Change::Write { offset, bytes } => {
                let end = offset + bytes.len();
                content.resize(content.len().max(end), 0);
                content[*offset..end].copy_from_slice(bytes);
            }
            Change::Truncate(len) => content.resize(*len, 0),
        }
    }
}

impl FileSystem for MemoryFileSystem {
    /// A planned fault stands for a full disk.
    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn random(&self) -> u64 {
        self.state().random.number()
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let mut state = self.call()?;
        let number = match state.find(path) {
            Ok(number) if access == Access::Create => {
                state.inodes[number].change(Change::Truncate(0));
                number
            }
            Err(_) if access == Access::Create => state.create(path)?,
            found => found?,
        };
        Ok(Box::new(MemoryFile { fs: self.clone(), number }))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.call()?;
        match state.find(path) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(_) => state.create(path).map(drop),
        }
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let state = self.call()?;
        state.find(path)?;
        let inside = state.names.keys().filter(|name| name.parent() == Some(path));
        Ok(inside.filter_map(|name| Some(name.file_name()?.to_str()?.to_owned())).collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(from.parent(), to.parent(), "files are renamed within their directory");
        let mut state = self.call()?;
        let added = Some((to.to_owned(), state.find(from)?));
        state.change_names(NameChange { removed: Some(from.to_owned()), added });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.call()?;
        state.find(path)?;
        state.change_names(NameChange { removed: Some(path.to_owned()), added: None });
        Ok(())
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.count_sync();
        let mut state = self.call()?;
        state.find(path)?;
        let State { unsynced_names, durable_names, .. } = &mut *state;
        for change in unsynced_names.extract_if(.., |change| change.is_in(path)) {
            change.apply(durable_names);
        }
        Ok(())
    }
}

struct MemoryFile {
    fs: MemoryFileSystem,
    number: usize,
}

impl MemoryFile {
    fn call<T>(&self, call: impl FnOnce(&mut Inode) -> T) -> io::Result<T> {
        Ok(call(&mut self.fs.call()?.inodes[self.number]))
    }
}

impl File for MemoryFile {
    fn id(&self) -> io::Result<(u64, u64)> {
        Ok((0, self.number as u64))
    }

    fn len_bytes(&self) -> io::Result<u64> {
        self.call(|inode| inode.content.0.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let range = offset as usize..offset as usize + buffer.len();
        let read = self.call(|it| it.content.0.get(range).map(|it| buffer.copy_from_slice(it)))?;
        read.ok_or(io::ErrorKind::UnexpectedEof.into())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.fs.state().written_bytes += bytes.len() as u64;
        let change = Change::Write { offset: offset as usize, bytes: bytes.to_vec() };
        self.call(|inode| inode.change(change))
    }

    fn sync(&self) -> io::Result<()> {
        self.fs.count_sync();
        self.call(|inode| {
            inode.unsynced.clear();
            inode.durable = inode.content.clone();
        })
    }

    fn truncate(&self, len_bytes: u64) -> io::Result<()> {
        self.call(|inode| inode.change(Change::Truncate(len_bytes as usize)))
    }

    fn advise(&self, _: Advice) {}
}

#[cfg(test)]
mod tests;
