//! For tests: a data directory that another program has written, and conversions of it that are
//! interrupted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use cored_config::Config;

use crate::Error;
use crate::files::names;
use crate::files::steps::{self, Fault};

const CHILD: &str = "CORED_TEST_CONVERT";

/// Both names need shell quoting.
const DATA_DIR: &str = "it's data";
const WAL_DIR: &str = "the wal";

pub type Conversion<T> = fn(&Config) -> Result<T, Error>;

/// A data directory, optionally with a separate WAL directory.
pub struct Fixture {
    pub top: tempfile::TempDir,
    pub config: Config,
}

impl Fixture {
    /// `archive` is relative to this crate, and has the data directory at `inner`.
    pub fn unpack(archive: &str, inner: &str) -> Fixture {
        let top = tempfile::tempdir().expect("a temporary directory");
        let config = config(top.path());
        let file = File::open(Path::new(env!("CARGO_MANIFEST_DIR")).join(archive));
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file.expect("a fixture")));
        let unpacked = top.path().join("unpacked");
        archive.unpack(&unpacked).expect("unpacked");
        fs::rename(unpacked.join(inner), &config.data_dir).expect("moved");
        Fixture { top, config }
    }

    /// Moves the WAL out of the data directory, in which it is at `inner`.
    pub fn with_wal_dir(self, inner: &str) -> Fixture {
        fs::rename(self.config.data_dir.join(inner), self.top.path().join(WAL_DIR)).expect("moved");
        Fixture { config: config(self.top.path()), top: self.top }
    }

    /// Maps every file to its checksum.
    pub fn files(&self) -> BTreeMap<PathBuf, u32> {
        let mut found = BTreeMap::new();
        let mut paths = vec![self.top.path().to_owned()];
        while let Some(path) = paths.pop() {
            paths.extend(names(&path).expect("readable").iter().map(|name| path.join(name)));
            found.extend(fs::read(&path).map(|bytes| (path, crc32c::crc32c(&bytes))));
        }
        found
    }

    pub fn has(&self, files: &BTreeMap<PathBuf, u32>) -> bool {
        let now = self.files();
        files.iter().all(|(path, crc)| now.get(path) == Some(crc))
    }

    /// Runs `convert` with a fault at `step`, and returns whether that step was reached. `child` names the
    /// test that calls [`run_child`] with the same conversion.
    pub fn interrupt<T>(
        &self,
        convert: Conversion<T>,
        child: &str,
        step: u64,
        fault: Fault,
    ) -> bool {
        if fault == Fault::Full {
            steps::plan(Some((step, fault)));
            let error = convert(&self.config).err();
            let is_reached = steps::taken() > step;
            steps::plan(None);
            assert!(is_reached || error.is_none(), "{error:?}");
            return is_reached;
        }
        let mut command = Command::new(std::env::current_exe().expect("the test binary"));
        command
            .args(["--exact", child])
            .env(CHILD, format!("{step} {}", self.top.path().display()));
        let output = command.output().expect("it runs");
        assert!(matches!(output.status.code(), Some(0 | 9)), "{output:?}");
        !output.status.success()
    }
}

/// Runs `convert` until it is killed, if [`Fixture::interrupt`] has started this process.
pub fn run_child<T>(convert: Conversion<T>) {
    let Ok(argument) = std::env::var(CHILD) else { return };
    let (step, top) = argument.split_once(' ').expect("a step and a directory");
    steps::plan(Some((step.parse().expect("a number"), Fault::Killed)));
    convert(&config(Path::new(top))).expect("converted");
}

fn config(top: &Path) -> Config {
    let mut flags = vec![format!("--data-dir={}", top.join(DATA_DIR).display())];
    if top.join(WAL_DIR).exists() {
        flags.push(format!("--wal-dir={}", top.join(WAL_DIR).display()));
    }
    cored_config::read(flags, [], 2).expect("valid flags").0
}
