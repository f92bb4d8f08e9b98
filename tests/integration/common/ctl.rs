//! Runs `coredctl` against members.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::wait::{TIMEOUT, wait_until};

/// Cargo builds it for the test of the same name in `crates/ctl`.
pub fn binary() -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_cored")).with_file_name("coredctl");
    assert!(path.exists(), "coredctl is not built: run the tests with --workspace");
    path
}

/// `coredctl` with timeouts that a slow machine does not reach. Only for members that respond.
pub fn without_timeouts() -> Command {
    let mut command = Command::new(binary());
    let timeouts = ["DIAL", "COMMAND", "KEEPALIVE"].map(|it| format!("ETCDCTL_{it}_TIMEOUT"));
    command.env_clear().envs(timeouts.map(|name| (name, format!("{TIMEOUT:?}"))));
    command
}

/// `coredctl` with its default timeouts, after which it gives up on a member that is down.
pub fn command(ports: &[u16], arguments: &[&str]) -> Command {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = Command::new(binary());
    command
        .env_clear()
        .stdin(Stdio::null())
        .args(["--endpoints", &endpoints.join(",")])
        .args(arguments);
    command
}

/// Returns everything that it printed, as an error if it failed.
pub fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().expect("coredctl runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

pub fn run(ports: &[u16], arguments: &[&str]) -> Result<String, String> {
    output(&mut command(ports, arguments))
}

/// Waits until the first line of `coredctl report` has all of `parts`. Returns the whole output.
pub fn wait_for_report(ports: &[u16], parts: &[&str]) -> String {
    let (directory, mut text) = (super::directory(), String::new());
    wait_until(&format!("the report starts with {parts:?}"), || {
        let file = directory.path().join("report.tar.gz");
        let _ = std::fs::remove_file(&file);
        let (Ok(printed) | Err(printed)) =
            output(command(ports, &["--command-timeout=2s", "report"]).arg(file));
        text = printed;
        let first = text.lines().next().unwrap_or_default();
        println!("    {first}");
        parts.iter().all(|part| first.contains(part))
    });
    text
}
