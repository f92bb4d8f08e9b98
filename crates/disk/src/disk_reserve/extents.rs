//! Finds out whether a file shares its blocks with another, through the `FIEMAP` request of Linux
//! (`Documentation/filesystems/fiemap.rst` in the kernel). Neither `rustix` nor `nix` wraps that.

use std::fs::File;
use std::io;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

const FS_IOC_FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;

/// A copy shares all extents of a file, so the first few are enough.
const EXTENTS_MAX: usize = 8;

/// `struct fiemap`, without its array.
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct Request {
    header: Header,
    extents: [Extent; EXTENTS_MAX],
}

/// Whether a snapshot or a reflink copy has the same blocks as `file`. Fails if the file system cannot
/// list extents.
pub(super) fn is_shared(file: &File) -> io::Result<bool> {
    let header = Header { length: u64::MAX, extent_count: EXTENTS_MAX as u32, ..Header::default() };
    let mut request = Request { header, extents: Default::default() };
    // SAFETY: `Request` has the layout that this opcode expects, and the kernel writes at most
    // `extent_count` extents after the header.
    unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Request>::new(&mut request)) }?;
    let mut mapped = request.extents.iter().take(request.header.mapped_extents as usize);
    Ok(mapped.any(|extent| extent.flags & FIEMAP_EXTENT_SHARED != 0))
}
