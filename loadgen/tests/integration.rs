//! Exit codes when no measurement is possible. The tests with a server are in `tests/integration`.
//! This file has the same name, so that `--test integration` builds the binary for them.

use std::process::Command;

fn run(arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cored-loadgen"));
    let output = command.env_clear().args(arguments).output().expect("the binary runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn bad_arguments_exit_with_2_and_an_unreachable_server_with_1() {
    let (code, text) = run(&["put", "--rate", "0"]);
    assert_eq!(code, Some(2), "{text}");
    // No server listens on port 1.
    let (code, text) = run(&["put", "--endpoints", "127.0.0.1:1"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("connect to 127.0.0.1:1"), "{text}");
}
