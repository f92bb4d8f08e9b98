//! The process that runs a lock's command, and terminates it in time even if `coredctl` is killed,
//! stopped, or blocked on its output. It knows nothing about the cluster.
//!
//! ```text
//! coredctl ── each renewal, each signal ──▶ lock-guard ──▶ command ──▶ its descendants
//! ```
//!
//! The command stays in the process group of `coredctl`, so the terminal and job control treat it as if
//! the shell had started it. The guard then moves to a session of its own, where a signal to that group
//! does not reach it.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{FromRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use nix::sys::signal::{SigSet, SigmaskHow, Signal::SIGCHLD};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, kill_process, set_parent_process_death_signal, setsid,
    wait,
};

use super::descendants;
use super::message::{Frame, Message};
use super::validity::{CLOCK_INTERVAL, Validity};
use crate::renewal::now;

/// The name under which this binary is the guard. `pkill coredctl` must not match it.
pub const NAME: &str = "lock-guard";

/// A daemon needs a moment to detach, so the user hears of leftover processes only after this time.
const LINGERING_DELAY: Duration = Duration::from_secs(1);

/// A process can fork while it is being killed, so SIGKILL is repeated at this interval.
pub const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns `None` unless this process was started as `lock-guard SOCKET PROGRAM ARGUMENTS…`.
pub fn run() -> Option<ExitCode> {
    let mut words = std::env::args_os();
    if words.next()? != NAME {
        return None;
    }
    let fd: RawFd = words.next()?.to_str()?.parse().ok()?;
    let program = words.next()?;
    // SAFETY: the holder has left this descriptor open for the guard, and nothing else here uses it.
    let mut socket = unsafe { UnixStream::from_raw_fd(fd) };
    let report = supervise(&socket, program, words.collect());
    // Without a report, the holder kills what is left.
    let sent = report.and_then(|report| socket.write_all(&report.encode()));
    Some(if sent.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn supervise(socket: &UnixStream, program: OsString, words: Vec<OsString>) -> io::Result<Message> {
    fcntl_setfd(socket, FdFlags::CLOEXEC)?;
    rustix::thread::set_name(c"lock-guard")?;
    let session = descendants::adopt()?;
    let validity = match receive(socket) {
        Some(Message::Valid(validity)) if now() < validity.terminate_at => validity,
        _ => return Ok(Message::Expired),
    };
    // systemd, for example, signals every process of a service.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let exits = SignalFd::with_flags(&SigSet::from(SIGCHLD), flags)?;
    let mut command = Command::new(program);
    let prepare = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        Ok(mask.thread_set_mask()?)
    };
    // SAFETY: `prepare` makes two system calls, and neither allocates nor locks.
    unsafe { command.args(words).pre_exec(prepare) };
    let command = match command.spawn() {
        Ok(child) => Pid::from_child(&child),
        Err(error) => return Ok(Message::NotStarted(error.raw_os_error().unwrap_or_default())),
    };
    setsid()?;
    let stage = Stage::Running;
    Guard {
        socket: Some(socket),
        exits,
        session,
        command,
        status: None,
        validity,
        stage,
        is_interrupted: false,
    }
    .run()
}

struct Guard<'a> {
    /// `None` once the holder is gone.
    socket: Option<&'a UnixStream>,
    /// Readable after a child has exited.
    exits: SignalFd,
    /// The session in which the command was started. A process that has left it is a daemon.
    session: i32,
    command: Pid,
    /// `Some` once the command is reaped.
    status: Option<WaitStatus>,
    validity: Validity,
    stage: Stage,
    /// Whether the holder was asked to stop.
    is_interrupted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Running,
    /// The command has exited, and other processes still need the lock.
    Lingering {
        report_at: Option<Duration>,
    },
    /// All descendants have got SIGTERM. Renewals no longer delay their SIGKILL.
    Terminating {
        is_expired: bool,
    },
}

impl Guard<'_> {
    fn run(mut self) -> io::Result<Message> {
        while self.reap()? && self.advance() {
            self.wait()?;
        }
        match (self.stage, self.status) {
            (Stage::Terminating { is_expired: true }, _) => Ok(Message::Expired),
            (_, Some(status)) => Ok(Message::Exited(status.as_raw())),
            // The kernel discards it if SIGCHLD is ignored.
            (_, None) => Err(io::Error::other("the command has no exit status")),
        }
    }

    /// Returns whether any descendant is left.
    fn reap(&mut self) -> io::Result<bool> {
        while self.exits.read_signal()?.is_some() {}
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.command && self.status.is_none() => {
                    self.status = Some(status);
                }
                Ok(Some(_)) => {}
                Ok(None) => return Ok(true),
                Err(Errno::CHILD) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Sends the signals that are due. Returns false if only daemons are left, which may stay.
    fn advance(&mut self) -> bool {
        let now = now();
        let is_expired = now >= self.validity.terminate_at || self.socket.is_none();
        let is_aborted = self.status.is_some_and(|it| self.is_interrupted || it.signaled());
        match self.stage {
            Stage::Terminating { .. } if now < self.validity.kill_at => {}
            Stage::Terminating { .. } => descendants::signal(&descendants::list(), Signal::KILL),
            _ if is_expired || is_aborted => {
                let all = descendants::list();
                descendants::signal(&all, Signal::TERM);
                // A stopped process handles no signal.
                descendants::signal(&all, Signal::CONT);
                self.stage = Stage::Terminating { is_expired };
            }
            _ if self.status.is_none() => {}
            _ if descendants::list().iter().all(|it| it.session != self.session) => return false,
            Stage::Running => {
                self.stage = Stage::Lingering { report_at: Some(now + LINGERING_DELAY) };
            }
            Stage::Lingering { report_at } => {
                if report_at.is_some_and(|it| now >= it)
                    && let Some(mut socket) = self.socket
                {
                    // If the holder is gone, the next read shows it.
                    let _ = socket.write_all(&Message::Lingering.encode());
                    self.stage = Stage::Lingering { report_at: None };
                }
            }
        }
        true
    }

    /// Waits for an exit, a message or the next deadline.
    fn wait(&mut self) -> io::Result<()> {
        let deadline = match self.stage {
            Stage::Terminating { .. } => self.validity.kill_at,
            _ => self.validity.terminate_at,
        };
        let timeout = deadline.saturating_sub(now()).clamp(KILL_INTERVAL, CLOCK_INTERVAL);
        let timeout = Timespec::try_from(timeout).expect("it is short");
        let mut fds = vec![PollFd::new(&self.exits, PollFlags::IN)];
        fds.extend(self.socket.map(|socket| PollFd::new(socket, PollFlags::IN)));
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let is_readable = fds.get(1).is_some_and(|it| !it.revents().is_empty());
        if is_readable && let Some(socket) = self.socket {
            self.handle(receive(socket));
        }
        Ok(())
    }

    fn handle(&mut self, message: Option<Message>) {
        match message {
            Some(Message::Valid(next)) if matches!(self.stage, Stage::Terminating { .. }) => {
                self.validity.kill_at = self.validity.kill_at.min(next.kill_at);
            }
            Some(Message::Valid(next)) => self.validity = next,
            Some(Message::Signal(signal)) => {
                self.is_interrupted |= signal.asks_to_stop();
                if self.status.is_none()
                    && !signal.is_from_keyboard
                    && let Some(signal) = Signal::from_named_raw(signal.number)
                {
                    // The command may belong to another user by now.
                    let _ = kill_process(self.command, signal);
                }
            }
            _ => self.socket = None,
        }
    }
}

/// Blocks for the next message. `None` if the holder is gone.
fn receive(mut socket: &UnixStream) -> Option<Message> {
    let mut frame = Frame::default();
    socket.read_exact(&mut frame).ok()?;
    Message::decode(frame)
}
