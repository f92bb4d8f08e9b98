//! The archiver, and someone who can write to its directory. The names of the objects are opaque, except
//! that they may have a number and an extension.

use std::cell::OnceCell;
use std::fs;
use std::path::{Path, PathBuf};

use cored_random::Random;

use super::Rule;
use super::host::{Host, Paused, copy_directory, coredctl, operator};
use super::world::World;
use crate::common::{self, Process, ctl};

pub const SNAPSHOT_INTERVAL_MS: u64 = 4000;

pub struct Archiver {
    pub directory: PathBuf,
    /// The subdirectory of the first cluster that was archived. An impostor may get another.
    incarnation: OnceCell<String>,
    ports: Vec<u16>,
    process: Option<Process>,
    earlier_log: String,
}

impl Archiver {
    pub fn new(directory: PathBuf, ports: Vec<u16>) -> Archiver {
        Archiver {
            directory,
            incarnation: OnceCell::new(),
            ports,
            process: None,
            earlier_log: String::new(),
        }
    }

    pub fn start(&mut self) {
        let mut command = operator(&self.ports);
        command.arg("archive").arg(&self.directory);
        command.arg(format!("--snapshot-every={}s", SNAPSHOT_INTERVAL_MS / 1000));
        self.process = Some(Process::spawn(&mut command));
    }

    pub fn stop(&mut self, signal: i32) {
        if let Some(process) = self.process.take() {
            self.earlier_log += &super::host::stop(process, signal);
        }
    }

    /// Starts the archiver unless it is running.
    pub fn supervise(&mut self) {
        if !self.is_running() {
            self.stop(libc::SIGKILL);
            self.start();
        }
    }

    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|it| it.child.try_wait().expect("a child").is_none())
    }

    /// The last revision that the archive can restore.
    pub fn end(&self) -> Option<i64> {
        if self.incarnation.get().is_none() {
            self.incarnation.set(only_incarnation(&self.directory)?).expect("it was not set");
        }
        let mut list = coredctl();
        list.args(["archive", "list", "--incarnation", self.incarnation()]).arg(&self.directory);
        last_revision(&ctl::output(&mut list).ok()?)
    }

    pub fn incarnation(&self) -> &str {
        self.incarnation.get().expect("the archiver has caught up before")
    }

    pub fn log(&self) -> String {
        let current = self.process.as_ref().map(|process| process.output.text());
        self.earlier_log.clone() + &current.unwrap_or_default()
    }

    /// Copies the archive as a crash of the archiver would leave it.
    fn copy_to(&mut self, path: &Path) {
        let is_running = self.is_running();
        let _paused = self.process.as_ref().filter(|_| is_running).map(Paused::new);
        copy_directory(&self.directory, path);
    }
}

fn only_incarnation(archive: &Path) -> Option<String> {
    let mut entries = fs::read_dir(archive).ok()?.flatten();
    entries.find(|entry| entry.path().is_dir())?.file_name().into_string().ok()
}

/// The end of the last line `restores  revisions A to B, …`.
fn last_revision(output: &str) -> Option<i64> {
    let line = output.lines().rfind(|line| line.starts_with("restores"))?;
    line.split(',').next()?.split(' ').next_back()?.parse().ok()
}

impl World {
    /// Checks that the archive verifies, and restores the latest revision.
    pub fn check_archive(&mut self) {
        let directory = common::directory();
        let copy = directory.path().join("archive");
        self.archiver.copy_to(&copy);
        match self.check_restore(&copy, "the archive") {
            Ok(revision) if revision >= self.history.revision => {}
            Ok(_) => self.violate(Rule::NoCopyIsDestroyed, "the archive has lost its end"),
            Err(why) => {
                self.violate(
                    Rule::NoCopyIsDestroyed,
                    format!("the archive does not verify\n{why}"),
                );
            }
        }
    }

    /// Changes `count` copies of the archive, each in one way. `other` is another cluster's archive.
    pub fn tamper_with_archive(&mut self, count: usize, other: &Path) {
        let other = other.join(only_incarnation(other).expect("an archive"));
        for _ in 0..count {
            let directory = common::directory();
            let copy = directory.path().join("archive");
            self.archiver.copy_to(&copy);
            let chain = copy.join(self.archiver.incarnation());
            let kind = tamper(&mut self.random, &chain, &other, self.history.revision);
            if let Ok(revision) = self.check_restore(&copy, &format!("an archive with {kind}")) {
                println!("      it verifies up to revision {revision}");
            }
        }
    }

    /// Returns the revision that `verify` promises, or its error. Checks that promise.
    fn check_restore(&mut self, archive: &Path, what: &str) -> Result<i64, String> {
        let incarnation = format!("--incarnation={}", self.archiver.incarnation());
        let output =
            ctl::output(coredctl().args(["archive", "verify", &incarnation]).arg(archive))?;
        let revision = last_revision(&output).expect("`verify` prints what can be restored");
        let mut host = Host::new([&self.flags[..], &self.founder].concat());
        let mut restore = coredctl();
        restore.args(["snapshot", "restore", "--lanes=2", &incarnation, "--archive"]).arg(archive);
        restore.args(&self.founder).arg("--data-dir").arg(host.place.data());
        restore.args(output.contains("are unknown").then_some("--take-users=earlier"));
        let compared = match ctl::output(&mut restore) {
            Ok(_) => {
                host.start_alone();
                self.history.compare(host.port(), revision)
            }
            Err(text) => Err(format!("the restore fails\n{text}")),
        };
        if let Err(why) = compared {
            self.violate(Rule::VerifiedRestoresExactly, format!("{what}: {why}"));
        }
        Ok(revision)
    }
}

/// Changes the subdirectory of an incarnation, and returns the kind of change.
fn tamper(random: &mut Random, archive: &Path, other: &Path, revision: i64) -> &'static str {
    let names = objects(archive);
    // Rare kinds of objects are as likely as frequent ones, and the ends more likely than the middle.
    let mut kinds: Vec<_> = names.iter().map(|name| extension(name)).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let kind = kinds[random.index(kinds.len())];
    let similar: Vec<_> = names.iter().filter(|name| extension(name) == kind).collect();
    let last = similar[similar.len() - 1];
    let from =
        [similar[0], similar[0], last, similar[random.index(similar.len())]][random.index(4)];
    let next = renumber(last, |number| number + 1);
    let to = match random.index(4) {
        0 => similar[random.index(similar.len())].clone(),
        1 => next.clone(),
        2 => renumber(last, |number| number - 1),
        _ => renumber(last, |_| revision),
    };
    let to = if to == *from { next } else { to };
    let foreign = objects(other).into_iter().find(|name| extension(name) == kind);
    let content = fs::read(archive.join(from)).expect("readable");
    let (kind, is_removed, content) = match (random.index(5), foreign) {
        (0, _) => ("a deleted object", true, None),
        (1, _) => ("a renamed object", true, Some(content)),
        (2, Some(name)) => ("a foreign object", false, fs::read(other.join(name)).ok()),
        _ => ("a copied object", false, Some(content)),
    };
    if is_removed {
        fs::remove_file(archive.join(from)).expect("removed");
    }
    match content {
        Some(content) => {
            println!("    {kind}: {from} to {to}");
            fs::write(archive.join(to), content).expect("written");
        }
        None => println!("    {kind}: {from}"),
    }
    kind
}

/// The names of the complete files that have content, sorted.
fn objects(archive: &Path) -> Vec<String> {
    let entries = fs::read_dir(archive).expect("an archive").flatten();
    let files = entries.filter(|it| it.metadata().is_ok_and(|it| it.is_file() && it.len() > 0));
    let mut names: Vec<_> = files.map(|it| it.file_name().to_string_lossy().into_owned()).collect();
    names.retain(|name| !name.contains('#'));
    names.sort();
    names
}

fn extension(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or_default()
}

/// Changes the number with which a name starts, if it has one.
fn renumber(name: &str, change: impl FnOnce(i64) -> i64) -> String {
    let width = name.bytes().take_while(u8::is_ascii_digit).count();
    match name[..width].parse() {
        Ok(number) => format!("{:0width$}{}", change(number), &name[width..]),
        Err(_) => name.to_owned(),
    }
}
