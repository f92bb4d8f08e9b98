//! Restarts the process in place, because a member opens its data only at startup.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use super::profile;
use crate::failure::{Failure, system};
use crate::logging;
use crate::memory::huge_pages;

/// Re-executes this binary with the same PID, arguments and environment. Only returns on failure.
/// `unusable_data` tells the new process why it must not open its data.
pub(crate) fn restart_process(unusable_data: Option<&str>) -> Failure {
    profile::stop_timer();
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    logging::finish();
    huge_pages::restore();
    let mut command = Command::new("/proc/self/exe");
    match unusable_data {
        Some(why) => command.env(cored_config::UNUSABLE_DATA_VARIABLE, why),
        None => command.env_remove(cored_config::UNUSABLE_DATA_VARIABLE),
    };
    system("restart the process")(command.arg0(name).args(arguments).exec())
}

/// After a restart, the kernel calls the process `exe`, and `pgrep cored` would miss it. Must be
/// called on the main thread.
pub(super) fn restore_process_name() {
    const NAME_FILE: &str = "/proc/self/comm";
    if !std::fs::read(NAME_FILE).is_ok_and(|name| name == b"exe\n") {
        return;
    }
    let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let Some(name) = program.file_name() else { return };
    if let Err(error) = std::fs::write(NAME_FILE, name.as_encoded_bytes()) {
        tracing::warn!(%error, "cannot restore the name of the process");
    }
}
