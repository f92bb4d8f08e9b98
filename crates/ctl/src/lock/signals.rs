//! The signals that stop a holder, or that it forwards to its command. Unlike tokio's, they tell whether
//! the terminal has sent them.

use std::io;

use nix::libc::SI_KERNEL;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use signal_hook::iterator::{Handle, SignalsInfo};
use tokio::sync::mpsc;

const QUEUED_MAX: usize = 16;

pub struct Signals {
    handle: Handle,
    received: mpsc::Receiver<Signal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Signal {
    pub number: i32,
    /// Whether a key such as Ctrl-C has sent it to the whole process group, and so to the command.
    pub is_from_keyboard: bool,
}

impl Signal {
    pub fn asks_to_stop(self) -> bool {
        [SIGHUP, SIGINT, SIGQUIT, SIGTERM].contains(&self.number)
    }
}

impl Signals {
    /// Catches SIGINT and SIGTERM.
    pub fn catch() -> io::Result<Signals> {
        let mut signals = SignalsInfo::<WithRawSiginfo>::new([SIGINT, SIGTERM])?;
        let handle = signals.handle();
        let (sender, received) = mpsc::channel(QUEUED_MAX);
        std::thread::Builder::new().name("signals".into()).spawn(move || {
            for info in signals.forever() {
                let number = info.si_signo;
                let is_from_keyboard = info.si_code == SI_KERNEL && number != SIGHUP;
                if sender.blocking_send(Signal { number, is_from_keyboard }).is_err() {
                    return;
                }
            }
        })?;
        Ok(Signals { handle, received })
    }

    /// Also catches the others that a command gets. If this came before the command's start, the
    /// command would not inherit that `nohup` ignores SIGHUP.
    pub fn catch_all(&self) -> io::Result<()> {
        [SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2]
            .into_iter()
            .try_for_each(|it| self.handle.add_signal(it))
    }

    /// Cancel safe.
    pub async fn next(&mut self) -> Signal {
        self.received.recv().await.expect("the thread runs until the receiver is dropped")
    }
}
