//! A panic in any thread exits the process.

use std::time::Duration;
use std::{panic, thread};

use crate::logging;

const PANIC_EXIT_CODE: u8 = 70;

/// After a panic the process exits within this time, even if its output is blocked.
const PANIC_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Installs a hook that exits the process when any thread panics, after printing the message.
/// Otherwise the member would keep running without that thread and never respond. Acknowledged
/// writes are already durable.
pub fn exit_on_panic() {
    let end = || signal_hook::low_level::exit(PANIC_EXIT_CODE.into());
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panicked| {
        let exit_later = move || {
            thread::sleep(PANIC_EXIT_TIMEOUT);
            end()
        };
        // Without this thread, the process still exits, but only once its output is unblocked.
        let _ = thread::Builder::new().name("exit".into()).spawn(exit_later);
        logging::fatal("exiting after a panic", panicked, PANIC_EXIT_CODE);
        logging::finish();
        print(panicked);
        end()
    }));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use cored_config::{Level, LogConfig};
    use cored_net::{runtime, testing::driver};

    use super::*;

    const CHILD: &str = "CORED_TEST_PANIC";

    #[test]
    fn child_of_which_a_task_panics() {
        if std::env::var_os(CHILD).is_none() {
            return;
        }
        exit_on_panic();
        let config = LogConfig { level: Level::Error, ..LogConfig::default() };
        logging::start(&config).expect("a log");
        let core = std::thread::spawn(|| {
            runtime::run(driver(), None, async {
                runtime::spawn(async { panic!("a task has a defect") });
                std::future::pending::<()>().await;
            })
        });
        // Without the hook this would block forever.
        core.join().expect("the process exits first").expect("an executor");
    }

    #[test]
    fn a_panic_in_any_task_exits_the_process_with_its_message() {
        let mut command = Command::new(std::env::current_exe().expect("the test binary"));
        let test = "process::panic::tests::child_of_which_a_task_panics";
        let output = command.args(["--exact", test, "--nocapture"]).env(CHILD, "1").output();
        let output = output.expect("it runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(PANIC_EXIT_CODE.into()), "{stderr}");
        let fatal = stderr.lines().find(|line| line.starts_with(r#"{"level":"fatal""#));
        assert!(fatal.is_some_and(|line| line.contains("a task has a defect")), "{stderr}");
    }
}
