//! Memory-mapped files and their SIGBUS handler. When the disk cannot read a mapped page, there is
//! no call that could return an error, so the kernel sends SIGBUS to the reading thread. The
//! handler prints the file and offset to standard error and exits with the disk-failure code. A
//! cluster member also records them in a [file](note_failures_in), and repairs its data on the next
//! startup.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicPtr, AtomicUsize};
use std::sync::{Once, OnceLock};

use cored_store::mvcc::base::Image;
use cored_wal::disk::write_fatal_message;
use memmap2::{Advice, UncheckedAdvice};
use rustix::fs::{Mode, OFlags};

/// The exit code for a disk failure.
const DISK_FAILED: i32 = 20;

/// Maximum number of mappings that the handler can identify; there are rarely more. A fault in any
/// other kills the process without a message.
const MAPPINGS_MAX: usize = 128;

/// A file's pages are dropped in steps of this size before it is unmapped. A step takes about 0.1
/// ms.
const UNMAP_BYTES: usize = 4 << 20;

/// The registry of mappings and their paths. The signal handler reads it, so it is lock-free and
/// never allocates.
static MAPPINGS: [MappingSlot; MAPPINGS_MAX] = [const { MappingSlot::new() }; MAPPINGS_MAX];

static INSTALL_HANDLER: Once = Once::new();

/// See [`note_failures_in`].
static NOTE: OnceLock<CString> = OnceLock::new();

/// Makes the handler record the offset and file of an unreadable page in `path`.
pub fn note_failures_in(path: &Path) {
    // A file path cannot contain NUL.
    if let Ok(path) = CString::new(path.as_os_str().as_bytes()) {
        NOTE.get_or_init(|| path);
    }
}

/// A registry slot, free if `len` is 0. A thread claims it by changing `len` from 0 to
/// [`BEING_FILLED`], fills in the other fields, and publishes it by setting `len` to the mapping's
/// length.
struct MappingSlot {
    len: AtomicUsize,
    start: AtomicUsize,
    /// Points to a [`CString`] that lives as long as the mapping.
    path: AtomicPtr<libc::c_char>,
}

/// A sentinel for `len` while a slot is being filled. No block file is this small.
const BEING_FILLED: usize = 1;

/// A read-only memory-mapped file.
pub(crate) struct MappedFile {
    // Declared first, so that the registry slot is freed before another file can reuse the address.
    _named: Option<Entry>,
    map: memmap2::Mmap,
}

impl Drop for MappedFile {
    /// Drops the pages in small steps before unmapping. The kernel locks the process's address
    /// space during an unmap, which for a large file would stall all other threads.
    fn drop(&mut self) {
        for start in (0..self.map.len()).step_by(UNMAP_BYTES) {
            let len = UNMAP_BYTES.min(self.map.len() - start);
            // SAFETY: the kernel re-reads a dropped file page on access, and nothing accesses the
            // mapping any more.
            let advised =
                unsafe { self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, start, len) };
            if advised.is_err() {
                // The unmap then drops the remaining pages in one go.
                return;
            }
        }
    }
}

/// A claimed slot in [`MAPPINGS`], and the path that it points to.
struct Entry {
    at: &'static MappingSlot,
    _path: CString,
}

impl MappedFile {
    /// Maps a whole file.
    ///
    /// # Safety
    /// The parts of the file that are read must not change, and the file must not be truncated
    /// while it is mapped.
    pub unsafe fn open(path: &Path) -> io::Result<MappedFile> {
        INSTALL_HANDLER.call_once(handle);
        let file = File::open(path)?;
        // SAFETY: guaranteed by the caller.
        let map = unsafe { memmap2::Mmap::map(&file) }?;
        // Disable readahead. With a store larger than memory, each key read would otherwise load
        // and evict 128 KiB.
        map.advise(Advice::Random)?;
        let path = CString::new(path.as_os_str().as_bytes())?;
        let named = Entry::new(map.as_ptr() as usize, map.len(), path);
        Ok(MappedFile { map, _named: named })
    }
}

impl Image for MappedFile {
    fn bytes(&self) -> &[u8] {
        &self.map
    }

    /// Asks the kernel to prefetch the whole range instead of faulting it in page by page.
    fn will_read(&self, part: Range<usize>) {
        // If this fails, reading is only slower.
        let _ = self.map.advise_range(Advice::WillNeed, part.start, part.len());
    }

    fn evict(&self, part: Range<usize>) {
        let page = rustix::param::page_size();
        // Evict only whole pages, because partial ones also hold other data.
        let pages = part.start.next_multiple_of(page)..part.end / page * page;
        let Some(bytes) = self.map.get(pages) else { return };
        // SAFETY: the range is mapped and its contents do not change: the kernel re-reads it on
        // access. If the call fails, the kernel evicts other pages when it needs memory.
        unsafe { libc::madvise(bytes.as_ptr().cast_mut().cast(), bytes.len(), libc::MADV_PAGEOUT) };
    }
}

impl Entry {
    fn new(start: usize, len: usize, path: CString) -> Option<Entry> {
        let is_free =
            |at: &&MappingSlot| at.len.compare_exchange(0, BEING_FILLED, SeqCst, SeqCst).is_ok();
        let at = MAPPINGS.iter().find(is_free)?;
        at.start.store(start, SeqCst);
        at.path.store(path.as_ptr().cast_mut(), SeqCst);
        at.len.store(len.max(BEING_FILLED), SeqCst);
        Some(Entry { at, _path: path })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.at.len.store(0, SeqCst);
    }
}

impl MappingSlot {
    const fn new() -> MappingSlot {
        let path = AtomicPtr::new(std::ptr::null_mut());
        MappingSlot { len: AtomicUsize::new(0), start: AtomicUsize::new(0), path }
    }

    /// The file offset of an address; `None` if it is not in this mapping.
    fn offset(&self, address: usize) -> Option<usize> {
        let (len, start) = (self.len.load(SeqCst), self.start.load(SeqCst));
        let offset = address.checked_sub(start)?;
        (len > BEING_FILLED && offset < len).then_some(offset)
    }
}

/// Installs the SIGBUS handler. It runs on the alternate signal stack, which every Rust thread has.
fn handle() {
    let handler: extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void) = on_sigbus;
    // SAFETY: all zeros is a valid `sigaction`, the handler is async-signal-safe, and both pointers
    // are valid during the call. If it fails, only the message is missing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut());
    }
}

/// Reports the file and offset, and exits. If the address is not in a known mapping, restores the
/// default action so that the kernel kills the process.
extern "C" fn on_sigbus(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`, which has an address for SIGBUS.
    let address = unsafe { (*info).si_addr() } as usize;
    let found = MAPPINGS.iter().find_map(|named| Some((named, named.offset(address)?)));
    let Some((named, offset)) = found else {
        // SAFETY: `signal` takes no pointers. When the handler returns, the read faults again and
        // the kernel kills the process.
        unsafe { libc::signal(libc::SIGBUS, libc::SIG_DFL) };
        return;
    };
    let path = named.path.load(SeqCst);
    // SAFETY: the path lives as long as the mapping, which is in use by the interrupted thread.
    let path = unsafe { std::ffi::CStr::from_ptr(path) };
    let mut digits = [0; 20];
    let offset = decimal(offset, &mut digits);
    note(offset, path.to_bytes());
    write_fatal_message(&[
        b"cored: ",
        path.to_bytes(),
        b": the disk cannot read the page at byte ",
        offset,
        b" (SIGBUS); the member must exit; acknowledged writes are safe unless the disk has lost them\n",
    ]);
    signal_hook::low_level::exit(DISK_FAILED)
}

/// Writes the file set by [`note_failures_in`]. Async-signal-safe. Errors are ignored, because they
/// could not be reported anywhere.
fn note(offset: &[u8], path: &[u8]) {
    let Some(note) = NOTE.get() else { return };
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let Ok(file) = rustix::fs::open(note.as_c_str(), flags, Mode::RUSR | Mode::WUSR) else {
        return;
    };
    for text in [offset, b" ", path] {
        let _ = rustix::io::write(&file, text);
    }
}

fn decimal(mut number: usize, digits: &mut [u8; 20]) -> &[u8] {
    let mut at = digits.len();
    loop {
        at -= 1;
        digits[at] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &digits[at..];
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    const FILE: &str = "CORED_TEST_MAPPED_FILE";

    #[test]
    fn child_that_reads_what_is_gone() {
        let Some(path) = std::env::var_os(FILE) else { return };
        let path = Path::new(&path);
        // SAFETY: the file is truncated on purpose below, while nothing refers to its bytes.
        let before = unsafe { MappedFile::open(path) }.expect("mapped");
        drop(before);
        // SAFETY: as above.
        let mapped = unsafe { MappedFile::open(path) }.expect("mapped");
        note_failures_in(&path.with_extension("note"));
        let map = (!path.ends_with("unnamed")).then_some(&mapped);
        if map.is_none() {
            MAPPINGS.iter().for_each(|named| named.len.store(0, SeqCst));
        }
        let file = fs::OpenOptions::new().write(true).open(path).expect("opened");
        file.set_len(4096).expect("truncated");
        // Read on a spawned thread, as the cores do.
        let first = mapped.bytes()[4095];
        let read = std::thread::scope(|scope| {
            scope.spawn(|| std::hint::black_box(mapped.bytes()[2 * 4096 + 17])).join()
        });
        panic!("{first} {read:?}: the read did not fault");
    }

    /// Runs the test above in a child process. Returns its exit status, its standard error, and the
    /// path of the file.
    fn child(name: &str) -> (std::process::ExitStatus, String, String) {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join(name);
        fs::write(&path, [7; 4 * 4096]).expect("written");
        let mut command = Command::new(std::env::current_exe().expect("the test binary"));
        command.args(["--exact", "mapped::tests::child_that_reads_what_is_gone", "--nocapture"]);
        let output = command.env(FILE, &path).output().expect("it runs");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if name == "named" {
            let note = fs::read_to_string(path.with_extension("note")).expect("a note");
            assert_eq!(note, format!("8209 {}", path.display()));
        }
        (output.status, stderr, path.display().to_string())
    }

    #[test]
    fn an_unreadable_page_exits_the_process_with_file_and_offset() {
        let (status, stderr, path) = child("named");
        assert_eq!(status.code(), Some(DISK_FAILED), "{stderr}");
        let line = format!("cored: {path}: the disk cannot read the page at byte 8209 (SIGBUS); ");
        assert!(stderr.contains(&line), "{stderr}");
    }

    #[test]
    fn other_bus_errors_get_the_default_action() {
        let (status, stderr, _) = child("unnamed");
        assert_eq!(status.signal(), Some(libc::SIGBUS), "{stderr}");
        assert!(!stderr.contains("cannot read"), "{stderr}");
    }

    #[test]
    fn numbers_are_written_in_full() {
        let mut digits = [0; 20];
        for number in [0, 7, 10, 8209, usize::MAX] {
            assert_eq!(decimal(number, &mut digits), number.to_string().as_bytes());
        }
    }
}
