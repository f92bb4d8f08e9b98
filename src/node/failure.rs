//! Errors that keep a member from starting or make it stop. Each kind has an exit code, so that a
//! supervisor can tell a wrong flag from a broken disk. Codes are never reused.

use std::io;
use std::panic;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use cored_wal::Error as LogError;
use cored_wal::disk::is_full;

use super::logging;
use crate::api::jwt;
use crate::lane::Contradiction;
use crate::replay::RecoverError;
use crate::tls;

/// Why a member ended.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An error of the operating system that has no kind of its own.
    #[error("{what}: {source}")]
    System {
        /// The operation that failed.
        what: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// io_uring is not available.
    #[error(
        "io_uring is not available: {source}. It needs Linux 5.11 or newer, sysctl \
         kernel.io_uring_disabled=0, and in a container a seccomp profile that allows \
         io_uring_setup, io_uring_enter and io_uring_register"
    )]
    Uring {
        /// The error of the operating system.
        source: io::Error,
    },
    /// A limit of the process is too small.
    #[error("{what} is {limit}, {needed} are needed: raise it with {remedy}")]
    Limit {
        /// The name of the limit.
        what: &'static str,
        /// Its value.
        limit: u64,
        /// The value that is needed.
        needed: u64,
        /// How to raise the limit.
        remedy: &'static str,
    },
    /// Another process has the port, or the address does not belong to this machine.
    #[error("cannot listen on {url}: {source}{}", user(.holder))]
    Listen {
        /// The URL.
        url: String,
        /// The process that has the port, if it is known.
        holder: Option<String>,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] tls::Error),
    /// The flags do not describe a valid cluster with this member.
    #[error(transparent)]
    Cluster(#[from] super::bootstrap::Error),
    /// The cluster that `--follow` names cannot be copied.
    #[error("--follow: {0}")]
    Follow(Box<crate::follow::Error>),
    /// The cluster has removed this member.
    #[error(
        "this member was removed from its cluster. To take part again it has to be added as a new member: move {path} \
         away, and see `etcdctl member add`"
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
    },
    /// With the feature gate `InitialCorruptCheck`: the data of this member differs from that of others. As in etcd.
    #[error("{member:x} found data inconsistency with peers.{advice}", advice = REPLACE)]
    Inconsistent {
        /// This member.
        member: u64,
    },
    /// `--force-new-cluster`, and another member of the cluster runs.
    #[error(
        "--force-new-cluster: member {member:016x} of the same cluster answers. Leave the flag out to go on with the \
         others. Only if a majority of the members is lost for good, stop those that still run, and use the flag on one"
    )]
    OthersRun {
        /// The member that answers.
        member: u64,
    },
    /// Another member knows this one with another data directory.
    #[error(
        "member {by:016x} has refused this one, which has taken part in the cluster with another data directory than \
         {path}. Entries that it has acknowledged there are missing here.{advice}", advice = REPLACE
    )]
    Replaced {
        /// The other member.
        by: u64,
        /// The data directory.
        path: PathBuf,
    },
    /// The leader counts on data that this member does not have.
    #[error("{0}. {advice}", advice = after_contradiction(.0))]
    Contradiction(#[from] Contradiction),
    /// A member of a cluster finds damage in its data directory.
    #[error("{0}.{advice}", advice = REPLACE)]
    Replaceable(Box<Failure>),
    /// Another process has the data directory.
    #[error("{path} is locked by another process{}", holder(.pid))]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The process id, if it is known.
        pid: Option<u32>,
    },
    /// The data directory cannot be made, read or written.
    #[error("{path}: {source}{}", remedy(is_full(.source)))]
    Directory {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The directory is not a data directory of this member.
    #[error("{path} is not a data directory of cored: {why}")]
    NotOurs {
        /// The directory.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The directory has data of etcd that cannot be converted safely.
    #[error(
        "{path} has data of etcd that cored cannot convert: {why}. Nothing was changed. To move the data: start etcd, stop \
         its clients, run `etcdctl snapshot save etcd.snap` once, and stop all members. Then run on each, with its own \
         name and URL: {commands}"
    )]
    Etcd {
        /// The data directory.
        path: PathBuf,
        /// The reason.
        why: String,
        /// Shell commands that restore the snapshot in its place.
        commands: String,
    },
    /// Release 0.1 or 0.2 wrote the directory.
    #[error(
        "{path} has data of cored 0.1 or 0.2, which this release cannot open. Nothing was changed. Start the old release \
         again, and move the data in one of two ways. With downtime: stop all clients, `coredctl snapshot save FILE`, \
         `coredctl snapshot restore FILE --data-dir NEW` of this release, `cored --data-dir NEW`. Without downtime, from \
         0.2: start this release on other ports with `--data-dir NEW --follow OLD_ENDPOINTS`, move the clients, \
         `coredctl follow take-over`. See \"Upgrades\" in docs/operations.md"
    )]
    Preview {
        /// The directory.
        path: PathBuf,
    },
    /// A newer release wrote the file.
    #[error("{path} has format {found}, this release reads up to {supported}.{advice}", advice = GO_BACK)]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this release can read.
        supported: u32,
    },
    /// A newer release wrote a record.
    #[error("{what}.{advice}", advice = GO_BACK)]
    NewerRecord {
        /// Where it is.
        what: String,
    },
    /// The number of lanes is fixed when the data directory is made.
    #[error(
        "--lanes {asked} differs from the {found} lanes of {path}: the number is fixed when the \
         data directory is made; leave the flag out"
    )]
    Lanes {
        /// The directory.
        path: PathBuf,
        /// The value of the flag.
        asked: u16,
        /// The number of the directory.
        found: u16,
    },
    /// A log that this member has written is missing.
    #[error("{path} lacks log {log}, which this member has written: is it the right --wal-dir?")]
    LogMissing {
        /// The directory of the logs.
        path: PathBuf,
        /// Number of the first missing log.
        log: u16,
    },
    /// The data directory is new, and the logs have records.
    #[error(
        "{path} has the logs of an earlier member with the same IDs, and the data directory is new. The earlier writes \
         would reappear: remove {path} if nobody needs them, or give another --wal-dir"
    )]
    EarlierLogs {
        /// The directory of the logs.
        path: PathBuf,
    },
    /// A log cannot be opened, or has failed.
    #[error("log {log}: {source}{}", remedy(.source.is_full()))]
    Log {
        /// Number of the log.
        log: u16,
        /// Why.
        source: LogError,
    },
    /// A checkpoint is damaged, or parts of it are missing.
    #[error("checkpoint {path}: {why}; the logs no longer hold what it holds")]
    Checkpoint {
        /// Its manifest.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The keys of `--auth-token` cannot be used.
    #[error(transparent)]
    Token(#[from] jwt::Error),
    /// The logs were read, but contradict each other.
    #[error("the logs contradict each other: {0}")]
    Recover(RecoverError),
    /// A log holds records of lanes that the member does not have.
    #[error("log {log} holds records of lane {lane}, this member has {lanes} lanes")]
    Lane {
        /// The log.
        log: u16,
        /// The lane.
        lane: u16,
        /// Number of the member's lanes.
        lanes: u16,
    },
}

/// Advice for a member whose data the other members have, too.
const REPLACE: &str = " If other members of the cluster run, replace this one: `etcdctl member remove`, `etcdctl member \
     add`, then start it with an empty data directory and --initial-cluster-state existing";

/// What an operator can do about a contradiction.
fn after_contradiction(contradiction: &Contradiction) -> String {
    match contradiction {
        // All members get the record of that epoch, so a new one would end in the same way.
        Contradiction::Epoch { .. } => {
            "Keep a copy of all data directories, and restore the cluster from a backup".to_owned()
        }
        _ => format!("Was its data directory replaced by an older copy?{REPLACE}"),
    }
}

/// Advice for a member that is older than its data.
const GO_BACK: &str = " Start the newer release. To go back to this one, let that release prepare it: `etcdctl \
     downgrade enable`, see \"Upgrades\" in docs/operations.md";

/// Advice for a full disk.
fn remedy(is_full: bool) -> &'static str {
    if !is_full {
        return "";
    }
    ". Make room on its file system, some hundred MiB, and start the member again; do not delete files of the \
     member, it needs all of them"
}

fn user(holder: &Option<String>) -> String {
    holder.as_ref().map_or_else(String::new, |holder| format!(": {holder} has the port"))
}

fn holder(pid: &Option<u32>) -> String {
    pid.map_or_else(String::new, |pid| format!(" (process {pid})"))
}

impl Failure {
    /// The copy of another cluster failed.
    pub(super) fn follow(error: crate::follow::Error) -> Failure {
        Failure::Follow(Box::new(error))
    }

    /// Adds how to replace the member, if the data of a member of a cluster is damaged.
    #[must_use]
    pub(super) fn in_cluster(self, is_member: bool) -> Failure {
        match self.code() {
            DAMAGED if is_member => Failure::Replaceable(Box::new(self)),
            _ => self,
        }
    }

    /// The exit code of the process. 1 and 2 are for wrong flags, as in etcd.
    #[must_use]
    pub fn code(&self) -> u8 {
        match self {
            Failure::System { .. } | Failure::Tls(_) | Failure::Token(_) | Failure::Cluster(_) => 1,
            Failure::OthersRun { .. } | Failure::Follow(_) => 1,
            Failure::Uring { .. } => 10,
            Failure::Limit { .. } => 11,
            Failure::Listen { .. } => 12,
            Failure::Locked { .. } => 13,
            Failure::Directory { .. } => 14,
            Failure::NotOurs { .. } | Failure::EarlierLogs { .. } | Failure::Etcd { .. } => 15,
            Failure::NewerFormat { .. } | Failure::NewerRecord { .. } | Failure::Preview { .. } => {
                16
            }
            Failure::Lanes { .. } => 17,
            Failure::LogMissing { .. } => 18,
            Failure::Log { source, .. } => match source {
                LogError::Unsupported { .. } => 10,
                LogError::Foreign { .. } | LogError::WrongLog { .. } => 15,
                LogError::NewerFormat { .. } => 16,
                LogError::Corrupt { .. } | LogError::Missing { .. } => DAMAGED,
                _ => 20,
            },
            Failure::Removed { .. } => 22,
            Failure::Replaceable(damage) => damage.code(),
            Failure::Recover(_)
            | Failure::Lane { .. }
            | Failure::Checkpoint { .. }
            | Failure::Contradiction(_)
            | Failure::Replaced { .. }
            | Failure::Inconsistent { .. } => DAMAGED,
            // 21 was used by older releases, for directories with authentication.
        }
    }
}

/// The exit code if acknowledged data is damaged or missing.
const DAMAGED: u8 = 19;

/// The exit code after a panic.
const DEFECT: i32 = 70;

/// After a panic, the process ends within this time, also if nobody reads its output.
const END_WITHIN: Duration = Duration::from_secs(2);

/// From now on a panic in any thread ends the process, after its message was written to standard
/// error. Otherwise the member would continue without that thread and never answer. All
/// acknowledged writes are durable.
pub fn end_at_panics() {
    // SAFETY: the call takes no memory and ends the process at once.
    let end = || unsafe { libc::_exit(DEFECT) };
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panicked| {
        let end_late = move || {
            thread::sleep(END_WITHIN);
            end()
        };
        // Without this thread, the process ends when its output was read.
        let _ = thread::Builder::new().name("exit".into()).spawn(end_late);
        logging::finish();
        print(panicked);
        end()
    }));
}

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Failure {
        if error.is_newer() {
            Failure::NewerRecord { what: error.to_string() }
        } else {
            Failure::Recover(error)
        }
    }
}

impl From<&Failure> for ExitCode {
    fn from(failure: &Failure) -> ExitCode {
        ExitCode::from(failure.code())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::runtime::{self, tests::driver};

    const CHILD: &str = "CORED_TEST_PANIC";

    #[test]
    fn child_of_which_a_task_panics() {
        if std::env::var_os(CHILD).is_none() {
            return;
        }
        end_at_panics();
        let core = std::thread::spawn(|| {
            runtime::run(driver(), None, Duration::ZERO, async {
                runtime::spawn(async { panic!("a task has a defect") });
                std::future::pending::<()>().await;
            })
        });
        // Without the hook this would wait for ever.
        core.join().expect("no end").expect("an executor");
    }

    #[test]
    fn a_panic_of_any_task_ends_the_process_with_its_message() {
        let mut command = Command::new(std::env::current_exe().expect("a program"));
        let test = "node::failure::tests::child_of_which_a_task_panics";
        let output = command.args(["--exact", test, "--nocapture"]).env(CHILD, "1").output();
        let output = output.expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(DEFECT), "{said}");
        assert!(said.contains("a task has a defect"), "{said}");
    }
}
