//! Carries a data directory that was just restored to the member for which it was restored, for
//! `coredctl cluster init`. It knows only byte streams. The caller authenticates the sender.
//!
//! The stream has the files of the checkpoint, and then the identity file. Each is sent as:
//!
//! ```text
//! size  field, little-endian
//!    1  length of the name
//!    .  name
//!    8  length of the content
//!    .  content
//!    4  crc32c of the content
//! ```

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use cored_config::{Config, MEMBER_DIR};

use crate::checkpoints::DIRECTORY;
use crate::data_dir::{IDENTITY, read_identity};
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::files::{FILE_MODE, make_directory, sync_directory};

const CHUNK_BYTES: usize = 1 << 20;

pub fn send(data_dir: &Path, to: &mut impl Write) -> io::Result<()> {
    let member = data_dir.join(MEMBER_DIR);
    let checkpoint = member.join(DIRECTORY);
    for name in OsFileSystem.list(&checkpoint)? {
        send_file(&checkpoint, &name, to)?;
    }
    send_file(&member, IDENTITY, to)
}

fn send_file(directory: &Path, name: &str, to: &mut impl Write) -> io::Result<()> {
    let mut file = File::open(directory.join(name))?;
    let len_bytes = file.metadata()?.len();
    let name_len = u8::try_from(name.len()).map_err(io::Error::other)?;
    to.write_all(&[&[name_len], name.as_bytes(), &len_bytes.to_le_bytes()].concat())?;
    let crc = copy(&mut file, to, len_bytes)?;
    to.write_all(&crc.to_le_bytes())
}

/// Durably creates the files in the data directory of `config`, which must be empty. Fails unless they
/// were restored for this member, in a format that it can read.
pub fn receive(config: &Config, from: &mut impl Read) -> io::Result<()> {
    let member = config.member_dir();
    let checkpoint = member.join(DIRECTORY);
    make_directory(&checkpoint)?;
    loop {
        let [name_len] = read_array(from)?;
        let mut name = vec![0; name_len.into()];
        from.read_exact(&mut name)?;
        let name = String::from_utf8(name).map_err(io::Error::other)?;
        if name.contains('/') {
            return Err(io::Error::other(format!("{name:?} is not the name of a file")));
        }
        if name == IDENTITY {
            break receive_file(&member.join(name), from)?;
        }
        receive_file(&checkpoint.join(name), from)?;
    }
    sync_directory(&checkpoint)?;
    sync_directory(&member)?;
    match read_identity(&OsFileSystem, &member).map_err(io::Error::other)? {
        Some(identity) if identity.name == config.name.escape_default().to_string() => Ok(()),
        _ => Err(io::Error::other("the data was restored for another member")),
    }
}

fn receive_file(path: &Path, from: &mut impl Read) -> io::Result<()> {
    let len_bytes = u64::from_le_bytes(read_array(from)?);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(path)?;
    let crc = copy(from, &mut file, len_bytes)?;
    if crc != u32::from_le_bytes(read_array(from)?) {
        return Err(io::Error::other(format!("{} was corrupted in transit", path.display())));
    }
    file.sync_all()
}

/// Returns the checksum of the bytes.
fn copy(from: &mut impl Read, to: &mut impl Write, len_bytes: u64) -> io::Result<u32> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut left = len_bytes;
    let mut crc = 0;
    while left > 0 {
        let chunk = &mut buffer[..left.min(CHUNK_BYTES as u64) as usize];
        from.read_exact(chunk)?;
        to.write_all(chunk)?;
        crc = crc32c::crc32c_append(crc, chunk);
        left -= chunk.len() as u64;
    }
    Ok(crc)
}

fn read_array<const LEN: usize>(from: &mut impl Read) -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use cored_store::cluster::Members;

    use super::*;
    use crate::data_dir::DataDirectory;

    fn config(directory: &Path, name: &str) -> Config {
        let flags = [format!("--data-dir={}", directory.display()), format!("--name={name}")];
        cored_config::read(flags, [], 1).expect("valid").0
    }

    #[test]
    fn only_a_complete_and_intact_upload_for_this_member_is_accepted() {
        let directory = tempfile::tempdir().expect("created");
        let source = config(directory.path(), "a");
        let members: Members = crate::initial_cluster::members(&source).expect("valid");
        DataDirectory::create(&source, members).expect("created").write().expect("written");
        make_directory(&source.member_dir().join(DIRECTORY)).expect("created");
        std::fs::write(source.member_dir().join(DIRECTORY).join("file"), "data").expect("written");
        let mut stream = Vec::new();
        send(directory.path(), &mut stream).expect("sent");
        let is_accepted = |name: &str, mut stream: &[u8]| {
            let directory = tempfile::tempdir().expect("created");
            receive(&config(directory.path(), name), &mut stream).is_ok()
        };
        assert!(is_accepted("a", &stream));
        assert!(!is_accepted("b", &stream));
        assert!(!is_accepted("a", &stream[..stream.len() - 1]));
        for (at, bytes) in [(1, b"../x"), (13, b"date")] {
            let mut changed = stream.clone();
            changed[at..at + 4].copy_from_slice(bytes);
            assert!(!is_accepted("a", &changed));
        }
    }
}
