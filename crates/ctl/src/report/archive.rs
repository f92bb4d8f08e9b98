//! Writes a gzip-compressed tar archive.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use cored_config::escape;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, Header};

use super::machine::seconds;

/// An archive with a single top-level directory.
pub struct Archive {
    directory: String,
    files: Builder<Vec<u8>>,
}

impl Archive {
    pub fn new(directory: &str) -> Archive {
        Archive { directory: directory.to_owned(), files: Builder::new(Vec::new()) }
    }

    /// Adds a file, replacing characters in its name that a file system might reject. Control characters
    /// in `text` are escaped, because it is read on a terminal.
    pub fn add(&mut self, name: &str, text: &str) {
        let text = if name.ends_with(".json") { escape::json(text) } else { escape::lines(text) };
        let content = text.as_bytes();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        let name = format!("{}/{name}", self.directory).replace(|c| !is_plain(c), "_");
        let mut header = Header::new_gnu();
        header.set_mode(0o644);
        header.set_mtime(seconds());
        header.set_size(content.len() as u64);
        self.files.append_data(&mut header, name, content).expect("writing to a Vec cannot fail");
    }

    /// Writes the archive to a new file that only its owner can read. Fails if `path` exists.
    pub fn write(self, path: &Path) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let mut packed = GzEncoder::new(file, Compression::default());
        packed.write_all(&self.files.into_inner()?)?;
        packed.finish()?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn tar_can_extract_the_archive() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.tar.gz");
        let mut archive = Archive::new("report");
        archive.add("one", &"x".repeat(600));
        archive.add("http://a:1/two words", "y\x1b\n");
        archive.write(&path).expect("a new file");
        let unpack =
            Command::new("tar").arg("-xzf").arg(&path).arg("-C").arg(directory.path()).status();
        assert!(unpack.expect("tar").success());
        let read = |name: &str| std::fs::read(directory.path().join("report").join(name));
        assert_eq!(read("one").expect("a file"), [b'x'; 600]);
        assert_eq!(read("http_/a_1/two_words").expect("a file"), b"y\\x1b\n");
    }
}
