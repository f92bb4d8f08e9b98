//! The holder's side of a lock's command: starts the [`guard`], tells it about renewals and signals, and
//! takes over if the guard itself is killed or stopped.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use futures_lite::future::or;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::sleep;

use super::message::{Frame, Message};
use super::session::NOT_RENEWED;
use super::signals::Signals;
use super::validity::{Validity, sleep_until};
use super::{descendants, guard};
use crate::failure::{Code, Failure};
use crate::print::Outcome;
use crate::process::outcome;
use crate::renewal::now;

/// A process that outlasts SIGKILL for this long belongs to another user, or is stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// How the work under a lock has ended.
pub enum Ending {
    Finished(Outcome),
    /// With the reason.
    Lost(String),
}

pub struct Job {
    program: OsString,
    guard: Child,
    socket: UnixStream,
    validity: watch::Receiver<Validity>,
    /// The descendants that this process had before, from a shell that has replaced itself with it.
    unrelated: Vec<i32>,
}

impl Job {
    /// `command` must not be empty.
    pub fn start(
        command: &[OsString],
        variables: [(&str, OsString); 2],
        mut validity: watch::Receiver<Validity>,
    ) -> io::Result<Job> {
        descendants::adopt()?;
        let unrelated = descendants::list().iter().map(|it| it.pid).collect();
        let (mut socket, theirs) = std::os::unix::net::UnixStream::pair()?;
        socket.write_all(&Message::Valid(*validity.borrow_and_update()).encode())?;
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;
        fcntl_setfd(&theirs, FdFlags::empty())?;
        // This path works even if an upgrade has replaced the binary during the wait for the lock.
        let guard = Command::new("/proc/self/exe")
            .arg0(guard::NAME)
            .arg(theirs.as_raw_fd().to_string())
            .args(command)
            .envs(variables)
            .spawn()?;
        Ok(Job { program: command[0].clone(), guard, socket, validity, unrelated })
    }

    /// Waits until the command and its descendants have exited. They are terminated once `lost`
    /// completes.
    pub async fn finish(
        mut self,
        lost: impl Future<Output = String>,
        signals: &mut Signals,
    ) -> Ending {
        signals.catch_all().expect("these signals can be caught");
        let (mut reader, mut writer) = self.socket.split();
        let mut loss = None;
        let overdue = async {
            let validity = &mut self.validity;
            loss = Some(or(lost, forward(&mut writer, validity, signals)).await);
            let left = validity.borrow().lost();
            // If the guard is stopped, its socket may be full.
            let _ = writer.try_write(&Message::Valid(left).encode());
            sleep_until(left.kill_at).await;
            None
        };
        let report = or(overdue, report(&mut reader)).await;
        let survivors = if report.is_none() { self.kill().await } else { String::new() };
        // It has reported or is killed, so this does not block.
        let _ = self.guard.wait();
        let status = match (loss, report) {
            (Some(why), _) => return Ending::Lost(why + &survivors),
            (None, Some(Message::Expired)) => return Ending::Lost(NOT_RENEWED.to_owned()),
            (None, Some(Message::Exited(status))) => Ok(ExitStatus::from_raw(status)),
            (None, Some(Message::NotStarted(errno))) => Err(io::Error::from_raw_os_error(errno)),
            (None, _) => {
                let text =
                    format!("{} has failed, so the command was killed{survivors}", guard::NAME);
                return Ending::Finished(Err(Failure::new(Code::Error, text)));
            }
        };
        Ending::Finished(outcome(&self.program, status))
    }

    /// Kills the guard and all that it has started. Returns what to add to the error if any survive.
    async fn kill(&self) -> String {
        let deadline = now() + KILL_TIMEOUT;
        loop {
            let mut left = descendants::list();
            let mut unrelated = self.unrelated.clone();
            left.retain(|it| {
                let is_unrelated = unrelated.contains(&it.pid) || unrelated.contains(&it.ppid);
                unrelated.extend(is_unrelated.then_some(it.pid));
                !is_unrelated
            });
            if left.is_empty() {
                return String::new();
            }
            descendants::signal(&left, Signal::KILL);
            if now() >= deadline {
                let pids: Vec<i32> = left.iter().map(|it| it.pid).collect();
                return format!("; the processes {pids:?} cannot be killed, and still run");
            }
            sleep(guard::KILL_INTERVAL).await;
        }
    }
}

/// Passes on renewals and signals. Never completes.
async fn forward(
    writer: &mut WriteHalf<'_>,
    validity: &mut watch::Receiver<Validity>,
    signals: &mut Signals,
) -> String {
    loop {
        let renewed = async {
            validity.changed().await.expect("the session outlives its job");
            Message::Valid(*validity.borrow_and_update())
        };
        let message = or(renewed, async { Message::Signal(signals.next().await) }).await;
        // If the guard is gone, its reader finds that out.
        let _ = writer.write_all(&message.encode()).await;
    }
}

/// Returns the guard's last message, or `None` if it exits without one.
async fn report(reader: &mut ReadHalf<'_>) -> Option<Message> {
    loop {
        let mut frame = Frame::default();
        reader.read_exact(&mut frame).await.ok()?;
        match Message::decode(frame)? {
            Message::Lingering => eprintln!(
                "Warning: the command has exited, but the lock is held until the processes that it \
                 has started exit too. Start a daemon with setsid"
            ),
            last => return Some(last),
        }
    }
}
