//! Termination signals and child processes.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};

use futures_lite::future::or;
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::{Code, Failure};
use crate::print::Outcome;

/// Waits for SIGINT or SIGTERM.
pub async fn stopped() -> Outcome {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    or(interrupt.recv(), terminate.recv()).await;
    Ok(())
}

/// Runs a command without blocking the runtime, so connections stay alive. A failure carries the
/// command's exit code.
pub async fn run(mut command: Command) -> Outcome {
    let program = command.get_program().to_owned();
    let joined = tokio::task::spawn_blocking(move || command.status()).await;
    outcome(&program, joined.expect("waiting for the child does not panic"))
}

/// Reports how `program` has exited, or why it did not start.
pub fn outcome(program: &OsStr, status: io::Result<ExitStatus>) -> Outcome {
    let status = match status {
        Ok(status) => status,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let text = format!("exec: {program:?}: executable file not found in $PATH");
            return Err(Failure::new(Code::Error, text));
        }
        Err(error) => return Err(Failure::new(Code::Error, error.to_string())),
    };
    let (text, code) = match (status.code(), status.signal()) {
        (Some(0), _) => return Ok(()),
        (Some(code), _) => (format!("exit status {code}"), code.to_le_bytes()[0]),
        (None, signal) => (format!("signal: {}", signal.unwrap_or_default()), 255),
    };
    Err(Failure::Command { code, text, advice: None })
}
