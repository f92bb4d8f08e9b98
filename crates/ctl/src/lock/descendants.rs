//! The processes that this one has started, directly or not. A process group would not do: a shell
//! or `timeout` puts its children into other groups, and only one group can read the terminal.

use std::io;

use procfs::process::{Process, Stat, all_processes};
use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};

/// Makes this process the parent of its orphaned descendants, so that none can escape [`list`]. Returns
/// its session ID.
pub fn adopt() -> io::Result<i32> {
    let own = Process::myself().and_then(|own| own.stat());
    let own = own.map_err(|error| io::Error::other(format!("/proc: {error}")))?;
    if own.pid != getpid().as_raw_pid() {
        return Err(io::Error::other("/proc belongs to another PID namespace"));
    }
    set_child_subreaper(Some(getpid()))?;
    Ok(own.session)
}

/// Returns those that have not exited, parents first.
pub fn list() -> Vec<Stat> {
    // A process can exit while the list is read.
    let all = all_processes().into_iter().flatten().flatten();
    let mut others: Vec<Stat> = all.filter_map(|process| process.stat().ok()).collect();
    let mut found = Vec::new();
    let mut parents = vec![getpid().as_raw_pid()];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |it| it.ppid == parent) {
            parents.push(child.pid);
            // A process looks like a zombie as soon as its first thread has exited.
            if child.state != 'Z' || child.num_threads > 1 {
                found.push(child);
            }
        }
    }
    found
}

/// A process that has exited or belongs to another user does not get it. [`list`] shows who is left.
pub fn signal(processes: &[Stat], signal: Signal) {
    for pid in processes.iter().filter_map(|process| Pid::from_raw(process.pid)) {
        let _ = kill_process(pid, signal);
    }
}
