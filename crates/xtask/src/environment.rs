//! Queries the environment in which the suites run.

use std::process::{Command, Stdio};
use std::{env, io};

pub fn is_ci() -> bool {
    env::var_os("CI").is_some()
}

/// Runs a command, and returns its trimmed output.
pub fn output(program: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program} {}: {error}", arguments.join(" "))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
