//! Cgroups (v1 or v2) that limit a server's memory or CPU time.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// All its processes must have exited before it is dropped.
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// `None` without permission to create one.
    pub fn with_memory(name: &str, bytes: u64) -> Option<Cgroup> {
        Cgroup::create("memory", name, "memory.limit_in_bytes", bytes)
            .or_else(|| Cgroup::create("", name, "memory.max", bytes))
    }

    /// A quota of `percent` of one CPU. `None` without permission to create one.
    pub fn with_cpu(name: &str, percent: u64) -> Option<Cgroup> {
        // The default period is 100 ms.
        let quota_us = percent * 1000;
        Cgroup::create("cpu", name, "cpu.cfs_quota_us", quota_us)
            .or_else(|| Cgroup::create("", name, "cpu.max", quota_us))
    }

    fn create(controller: &str, name: &str, file: &str, limit: u64) -> Option<Cgroup> {
        let name = format!("cored-test-{name}-{}", std::process::id());
        let group = Path::new("/sys/fs/cgroup").join(controller).join(name);
        fs::create_dir(&group).ok()?;
        let group = Cgroup(group);
        let mut file = File::options().write(true).open(group.0.join(file)).ok()?;
        file.write_all(limit.to_string().as_bytes()).ok()?;
        Some(group)
    }

    /// Changes the limit of a group from [`Cgroup::with_memory`].
    pub fn set_memory(&self, bytes: u64) {
        let files = ["memory.limit_in_bytes", "memory.max"].map(|file| self.0.join(file));
        let file = files.iter().find(|file| file.exists()).expect("it has a limit");
        fs::write(file, bytes.to_string()).expect("the limit is changed");
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        let text = self.read(["memory.oom_control", "memory.events"]);
        field(&text, "oom_kill")
    }

    /// The memory in use, without the page cache.
    pub fn used_bytes(&self) -> u64 {
        // The page cache changes between the reads, so the larger of two values is subtracted.
        let cache_bytes = || {
            let stat = fs::read_to_string(self.0.join("memory.stat")).expect("statistics");
            field(&stat, "active_file") + field(&stat, "inactive_file")
        };
        let before_bytes = cache_bytes();
        let usage = self.read(["memory.usage_in_bytes", "memory.current"]);
        let usage_bytes: u64 = usage.trim().parse().expect("a number");
        usage_bytes.saturating_sub(before_bytes.max(cache_bytes()))
    }

    /// Reads a file, given its names in both versions.
    fn read(&self, names: [&str; 2]) -> String {
        let text = names.iter().find_map(|name| fs::read_to_string(self.0.join(name)).ok());
        text.expect("the group has a memory controller")
    }

    /// Starts the command's process in this group.
    pub fn add(&self, command: &mut Command) {
        let processes = File::options().write(true).open(self.0.join("cgroup.procs"));
        let processes = processes.expect("a list of processes");
        // "0" is the calling process.
        let enter = move || (&processes).write_all(b"0");
        // SAFETY: between fork and exec the closure allocates nothing and takes no lock.
        unsafe { command.pre_exec(enter) };
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// The number in the line that starts with the word `key`.
fn field(text: &str, key: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
    value.expect("the key exists").parse().expect("a number")
}
