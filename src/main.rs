//! The `cored` binary: parses flags, sets up logging, and runs a member. Its subcommands check a
//! data directory (`verify`), print one (`dump`), and run a development cluster (`dev`).

use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand as _};
use cored::logging::{self, print_stderr};
use cored::memory::allocator::{self, Allocator};
use cored::memory::huge_pages::HugePages;
use cored::{dev, process, startup};
use cored_config::{EarlyExit, Level, LogConfig, Notice};
use cored_disk::{dump, verify};
use cored_store::types::Revision;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The exit code for a usage error, as in Go.
const USAGE: u8 = 2;

/// The subcommands. The server's own flags follow Go's rules, so `cored_config` parses them.
#[derive(Parser)]
#[command(name = "cored", args_override_self = true, disable_help_subcommand = true)]
enum Tool {
    /// Checks every byte of a stopped server's data directory: identity, checkpoint and logs.
    ///
    /// Nothing is changed. The exit code is 0 if it is intact, 19 if it is corrupt, and 13 if a
    /// server is using it.
    #[command(override_usage = "cored verify DIR [OPTIONS]")]
    Verify(Directories),
    /// Prints a stopped server's identity, the manifests of its checkpoints, and its log records.
    ///
    /// Values and passwords are omitted, and nothing is changed. Corruption is reported, and the
    /// dump continues with the next part. The exit code is that of `cored verify`.
    #[command(override_usage = "cored dump DIR [OPTIONS]")]
    Dump {
        #[command(flatten)]
        directories: Directories,
        /// Print only the records of this lane.
        #[arg(long, value_name = "N")]
        lane: Option<u16>,
        /// Print only the records from this revision on.
        #[arg(long, value_name = "REVISION", default_value_t = 0)]
        from: i64,
    },
    Dev(dev::Options),
}

#[derive(Args)]
struct Directories {
    /// The data directory.
    #[arg(value_name = "DIR")]
    data_dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

fn main() -> ExitCode {
    process::exit_on_panic();
    let code = run();
    logging::finish();
    code
}

fn run() -> ExitCode {
    let lossy = |text: OsString| text.to_string_lossy().into_owned();
    let arguments: Vec<String> = std::env::args_os().skip(1).map(lossy).collect();
    if arguments.first().is_some_and(|first| Tool::has_subcommand(first)) {
        if let Some(argument) = arguments.iter().find(|it| it.contains(char::is_control)) {
            print_stderr(&format!("cored: {argument:?} has a control character\n"));
            return ExitCode::from(USAGE);
        }
        return Tool::parse().run();
    }
    if let Some(name) = setting_without_utf8() {
        print_stderr(&format!("cored: {name} is not valid UTF-8\n"));
        return ExitCode::from(USAGE);
    }
    let environment = std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value)));
    match cored_config::read(arguments, environment, process::limits::usable_cpus()) {
        Ok((mut config, mut notices)) => {
            process::limits::fit_to_memory(&mut config, &mut notices);
            process::init();
            start_housekeeping();
            if let Err(error) = logging::start(&config.log) {
                print_stderr(&format!("cored: cannot open the log: {error}\n"));
                return ExitCode::FAILURE;
            }
            notices.iter().for_each(log_notice);
            let is_human_readable = logging::is_human_readable(&config.log);
            let silent = !config.log.outputs.iter().any(|output| output == "stderr");
            match startup::run(config) {
                Ok(()) => process::exit(0),
                Err(failure) => {
                    let code = failure.code();
                    if !is_human_readable {
                        logging::fatal("exiting after a fatal error", &failure, code);
                    }
                    if silent || is_human_readable {
                        print_stderr(&format!("cored: {failure}\n"));
                    }
                    process::exit(code)
                }
            }
        }
        Err(EarlyExit::Print(text)) => {
            // Standard output may be closed, for instance by `head`.
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Err(EarlyExit::Usage(text)) => {
            print_stderr(&text);
            ExitCode::from(USAGE)
        }
        Err(EarlyExit::Invalid(error)) => {
            let log = LogConfig::default();
            if !logging::is_human_readable(&log) && logging::start(&log).is_ok() {
                logging::fatal("failed to verify flags", &error, 1);
            } else {
                print_stderr(&format!("cored: {error}\n"));
            }
            ExitCode::FAILURE
        }
    }
}

/// Names the first argument or variable of the server that is not UTF-8. Converted, a path would name
/// another file. The value is not shown, because it may be a password.
fn setting_without_utf8() -> Option<String> {
    if let Some(position) = std::env::args_os().skip(1).position(|it| it.to_str().is_none()) {
        return Some(format!("argument {}", position + 1));
    }
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let name = name.trim_start_matches('\u{feff}');
        if (name.starts_with("ETCD_") || name.starts_with("CORED_")) && value.to_str().is_none() {
            return Some(format!("the variable {name:?}"));
        }
    }
    None
}

/// Starts a thread that returns freed memory to the OS once a second. The allocator would otherwise
/// only do so while busy, delaying requests. The thread also counts file descriptors for
/// `/metrics`, to keep that off the cores too.
fn start_housekeeping() {
    let collect = || {
        let mut huge_pages = HugePages::default();
        loop {
            std::thread::sleep(Duration::from_secs(1));
            huge_pages.update();
            allocator::release_spares();
            allocator::release_idle_memory();
            cored_metrics::count_descriptors();
        }
    };
    // If the thread fails to start, memory is merely returned later.
    let _ = std::thread::Builder::new().name("housekeeping".into()).spawn(collect);
}

impl Tool {
    fn run(self) -> ExitCode {
        let of_disk = |error: cored_disk::Error| (error.to_string(), error.code());
        let result = match self {
            Tool::Verify(Directories { data_dir, wal_dir }) => {
                let summary = verify::verify(&data_dir, wal_dir.as_deref()).map_err(of_disk);
                // Standard output may be closed.
                summary.map(|summary| _ = write!(std::io::stdout(), "{summary}"))
            }
            Tool::Dump { directories: Directories { data_dir, wal_dir }, lane, from } => {
                let options = dump::Options { data_dir, wal_dir, lane, from: Revision(from) };
                dump::dump(&options, std::io::stdout().lock()).map_err(of_disk)
            }
            Tool::Dev(options) => dev::run(&options).map_err(|error| (error.to_string(), 1)),
        };
        let Err((text, code)) = result else { return ExitCode::SUCCESS };
        print_stderr(&format!("cored: {text}\n"));
        ExitCode::from(code)
    }
}

fn log_notice(notice: &Notice) {
    let Notice { level, text, key, value } = notice;
    let fact = format!("{key}: {value}");
    match level {
        Level::Debug | Level::Info => tracing::info!(fact, "{text}"),
        Level::Warn | Level::Error | Level::Fatal => tracing::warn!(fact, "{text}"),
    }
}
