//! Password prompts.

use std::io::{self, BufRead as _, Write as _};
use std::mem::MaybeUninit;

use crate::failure::Failure;

/// Prompts for a secret with echo disabled. Without a terminal, reads the next line of stdin.
pub fn prompt_secret(prompt: &str) -> Result<String, Failure> {
    let mut out = io::stdout();
    write!(out, "{prompt}")?;
    out.flush()?;
    let shown = set_echo(None);
    let mut line = String::new();
    let read = io::stdin().lock().read_line(&mut line);
    if let Some(shown) = shown {
        set_echo(Some(shown));
    }
    writeln!(out)?;
    read?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Applies `restored`, or disables echo if it is `None`. Returns the previous terminal settings.
fn set_echo(restored: Option<libc::termios>) -> Option<libc::termios> {
    let mut old = MaybeUninit::uninit();
    // SAFETY: `tcgetattr` initialises the settings when it returns 0, and neither call retains a
    // pointer.
    unsafe {
        if libc::tcgetattr(libc::STDIN_FILENO, old.as_mut_ptr()) != 0 {
            return None;
        }
        let old: libc::termios = old.assume_init();
        let mut new = restored.unwrap_or(old);
        if restored.is_none() {
            new.c_lflag &= !libc::ECHO;
        }
        libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const new);
        Some(old)
    }
}
