//! Password prompts and confirmations.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use cored_config::escape;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::failure::{Code, Failure};

/// Prompts for a secret with echo disabled. Without a terminal, reads the next line of stdin.
pub fn prompt_secret(prompt: &str) -> Result<String, Failure> {
    let mut out = io::stdout();
    write!(out, "{prompt}")?;
    out.flush()?;
    let shown = disable_echo();
    let mut line = String::new();
    let read = io::stdin().lock().read_line(&mut line);
    if let Some(shown) = shown {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &shown);
    }
    writeln!(out)?;
    read?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Asks a question. Only `y` or `yes` on the next line of stdin confirms it. `None` if stdin is not a
/// terminal and has no more input.
pub fn ask(question: &str) -> Result<Option<bool>, Failure> {
    eprint!("{} [y/N] ", escape::lines(question));
    let mut line = String::new();
    if io::stdin().lock().read_line(&mut line)? == 0 && !io::stdin().is_terminal() {
        eprintln!();
        return Ok(None);
    }
    Ok(Some(matches!(&*line.trim().to_lowercase(), "y" | "yes")))
}

/// Fails unless `--yes` was given, or the user confirms.
pub fn confirm(has_yes: bool, question: &str) -> Result<(), Failure> {
    if has_yes || ask(question)? == Some(true) { Ok(()) } else { Err(unconfirmed()) }
}

pub fn unconfirmed() -> Failure {
    Failure::new(Code::Interrupted, "nothing was changed. Confirm with y, or pass --yes")
}

/// Returns the previous settings, or `None` if stdin is not a terminal.
fn disable_echo() -> Option<Termios> {
    let old = tcgetattr(io::stdin()).ok()?;
    let mut new = old.clone();
    new.local_modes.remove(LocalModes::ECHO);
    tcsetattr(io::stdin(), OptionalActions::Now, &new).ok()?;
    Some(old)
}
