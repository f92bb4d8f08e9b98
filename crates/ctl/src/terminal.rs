//! Password prompts and confirmations.

use std::fs::File;
use std::io::{self, Write as _};

use cored_config::escape;

use crate::failure::{Code, Failure};
use crate::stdin;

/// Prompts for a secret with echo disabled. As in etcdctl, a pipe on stdin may provide it as its next line.
pub fn prompt_secret(prompt: &str) -> Result<String, Failure> {
    if !stdin::is_terminal() && !stdin::is_reserved() {
        let mut out = io::stdout();
        write!(out, "{prompt}")?;
        out.flush()?;
        let line = stdin::line();
        writeln!(out)?;
        return Ok(line?.unwrap_or_default());
    }
    // After `su`, only the controlling terminal can be opened. After `setsid`, there is none.
    let can_open_stdin = stdin::is_terminal() && File::open("/dev/stdin").is_ok();
    let terminal = if can_open_stdin { "/dev/stdin" } else { "/dev/tty" };
    if File::open(terminal).is_err() {
        return Err(Failure::bad_args(
            "cannot prompt for a password: there is no terminal, and standard input has the \
             command's input. Pass --password, or set ETCDCTL_PASSWORD",
        ));
    }
    let config = rpassword::ConfigBuilder::new().input_file_path(terminal);
    Ok(rpassword::prompt_password_with_config(prompt, config.output_file_path(terminal).build())?)
}

/// Asks a question. Only `y` or `yes` on the next line of stdin confirms it. `None` if stdin is not a
/// terminal and has no more input.
pub fn ask(question: &str) -> Result<Option<bool>, Failure> {
    eprint!("{} [y/N] ", escape::lines(question));
    let line = stdin::line()?;
    if line.is_none() && !stdin::is_terminal() {
        eprintln!();
        return Ok(None);
    }
    Ok(Some(matches!(&*line.unwrap_or_default().trim().to_lowercase(), "y" | "yes")))
}

/// Fails unless `--yes` was given, or the user confirms.
pub fn confirm(has_yes: bool, question: &str) -> Result<(), Failure> {
    if has_yes || ask(question)? == Some(true) { Ok(()) } else { Err(unconfirmed()) }
}

pub fn unconfirmed() -> Failure {
    Failure::new(Code::Interrupted, "nothing was changed. Confirm with y, or pass --yes")
}
