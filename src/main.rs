//! The `cored` binary: parses flags, sets up logging, and runs a member. Its subcommands check a
//! data directory (`verify`), print one (`dump`), and run a development cluster (`dev`).

use std::ffi::{OsStr, OsString, c_int, c_long};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cored::node::huge_pages::HugePages;
use cored::node::logging::{self, print_stderr};
use cored::node::{self, dev};
use cored_config::{EarlyExit, Level, LogConfig, Notice};
use cored_disk::{dump, verify};

/// The server allocates and frees many buffers of a few KiB. glibc's allocator searches and
/// coalesces free lists for each, which took a seventh of a JSON request's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

unsafe extern "C" {
    /// From mimalloc. Returns memory that has been free for at least a second to the OS.
    fn mi_collect(force: bool);
    fn mi_option_set_default(option: c_int, value: c_long);
    safe fn mi_version() -> c_int;
}

/// `mi_option_page_reclaim_on_free`, and the version of mimalloc in which it has this number.
const RECLAIM_ON_FREE: (c_int, c_int) = (35, 30302);

/// The exit code for a usage error, as in Go.
const USAGE: u8 = 2;

fn main() -> ExitCode {
    node::exit_on_panic();
    let code = run();
    logging::finish();
    code
}

fn run() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    match arguments.first().and_then(|first| first.to_str()) {
        Some("verify") => return verify(&split_flags(&arguments[1..])),
        Some("dump") => return dump(&split_flags(&arguments[1..])),
        _ => {}
    }
    let lossy = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let arguments: Vec<String> = arguments.into_iter().map(lossy).collect();
    if let Some(("dev", rest)) = arguments.split_first().map(|(first, rest)| (first.as_str(), rest))
    {
        return dev(rest);
    }
    let environment = std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value)));
    match cored_config::read(arguments, environment, node::limits::usable_cpus()) {
        Ok((config, notices)) => {
            share_full_pages();
            node::prepare();
            start_housekeeping();
            if let Err(error) = logging::start(&config.log) {
                print_stderr(&format!("cored: cannot open the log: {error}\n"));
                return ExitCode::FAILURE;
            }
            notices.iter().for_each(log_notice);
            let is_human_readable = logging::is_human_readable(&config.log);
            let silent = !config.log.outputs.iter().any(|output| output == "stderr");
            match node::run(config) {
                Ok(()) => ExitCode::SUCCESS,
                Err(failure) => {
                    let code = failure.code();
                    if !is_human_readable {
                        tracing::error!(error = %failure, exit_code = code, "exiting after a fatal error");
                    }
                    if silent || is_human_readable {
                        print_stderr(&format!("cored: {failure}\n"));
                    }
                    ExitCode::from(&failure)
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
                tracing::error!(error = %error, "failed to verify flags");
            } else {
                print_stderr(&format!("cored: {error}\n"));
            }
            ExitCode::FAILURE
        }
    }
}

/// Keeps a thread from taking back a full page of the allocator when it frees a block in it.
///
/// After a compaction, a core would otherwise own nearly all pages with its versions. The next
/// checkpoint frees the remaining versions on another thread, and an idle owner never notices that
/// these pages are empty. With 100,000 keys, the server then kept 162 MiB instead of 35 MiB.
fn share_full_pages() {
    let (option, version) = RECLAIM_ON_FREE;
    debug_assert_eq!(mi_version(), version, "check the option's number in mimalloc.h");
    if mi_version() == version {
        // SAFETY: no other thread has been started that could read the option.
        unsafe { mi_option_set_default(option, -1) };
    }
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
            // SAFETY: any thread may call it at any time.
            unsafe { mi_collect(false) };
            cored_metrics::count_descriptors();
        }
    };
    // If the thread fails to start, memory is merely returned later.
    let _ = std::thread::Builder::new().name("housekeeping".into()).spawn(collect);
}

/// Splits each `--flag=value` into two arguments.
fn split_flags(arguments: &[OsString]) -> Vec<OsString> {
    let separate = |argument: &OsString| match argument.to_str().and_then(|it| it.split_once('=')) {
        Some((flag, value)) if flag.starts_with("--") => vec![flag.into(), value.into()],
        _ => vec![argument.clone()],
    };
    arguments.iter().flat_map(separate).collect()
}

fn dev(arguments: &[String]) -> ExitCode {
    if wants_help(arguments) {
        let _ = std::io::stdout().write_all(dev::USAGE.as_bytes());
        return ExitCode::SUCCESS;
    }
    let Some(options) = dev::Options::read(arguments) else {
        print_stderr(dev::USAGE);
        return ExitCode::from(USAGE);
    };
    match dev::run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_stderr(&format!("cored: {error}\n"));
            ExitCode::FAILURE
        }
    }
}

const VERIFY_USAGE: &str = "\
Usage:

  cored verify DIR [--wal-dir DIR]
    Check every byte of the data directory DIR of a stopped server: identity, checkpoint
    and logs. Nothing is changed. The exit code is 0 if it is intact, 19 if it is
    corrupt, and 13 if a server is using it.
";

fn verify(arguments: &[OsString]) -> ExitCode {
    let (data_dir, wal_dir) = match arguments {
        help if wants_help(help) => {
            let _ = std::io::stdout().write_all(VERIFY_USAGE.as_bytes());
            return ExitCode::SUCCESS;
        }
        [data_dir] => (PathBuf::from(data_dir), None),
        [data_dir, flag, wal_dir] if flag == "--wal-dir" => (data_dir.into(), Some(wal_dir)),
        _ => {
            print_stderr(VERIFY_USAGE);
            return ExitCode::from(USAGE);
        }
    };
    match verify::verify(&data_dir, wal_dir.map(Path::new)) {
        Ok(verified) => {
            let _ = write!(std::io::stdout(), "{verified}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            print_stderr(&format!("cored: {failure}\n"));
            ExitCode::from(failure.code())
        }
    }
}

fn dump(arguments: &[OsString]) -> ExitCode {
    if wants_help(arguments) {
        let _ = std::io::stdout().write_all(dump::USAGE.as_bytes());
        return ExitCode::SUCCESS;
    }
    let Some(options) = dump::Options::read(arguments) else {
        print_stderr(dump::USAGE);
        return ExitCode::from(USAGE);
    };
    match dump::dump(&options, std::io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            print_stderr(&format!("cored: {failure}\n"));
            ExitCode::from(failure.code())
        }
    }
}

fn wants_help(arguments: &[impl AsRef<OsStr>]) -> bool {
    let names = ["--help", "-help", "-h"];
    matches!(arguments, [help] if names.iter().any(|name| help.as_ref() == *name))
}

fn log_notice(notice: &Notice) {
    let Notice { level, text, key, value } = notice;
    let fact = format!("{key}: {value}");
    match level {
        Level::Debug | Level::Info => tracing::info!(fact, "{text}"),
        Level::Warn | Level::Error => tracing::warn!(fact, "{text}"),
    }
}
