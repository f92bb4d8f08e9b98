//! The `cored-loadgen` binary: parses the command line, runs the load, optionally verifies it,
//! prints the result, and removes the load's keys.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read as _, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use cored_client::Client;
use cored_loadgen::args::Args;
use cored_loadgen::baseline::Baseline;
use cored_loadgen::cleanup;
use cored_loadgen::client::CallError;
use cored_loadgen::existing_keys;
use cored_loadgen::hlog::Hlog;
use cored_loadgen::invocation::StopReason;
use cored_loadgen::no_space;
use cored_loadgen::page::page;
use cored_loadgen::quota;
use cored_loadgen::readback::{ReadBackPlan, read_back};
use cored_loadgen::report::{EXIT_BROKEN, Report};
use cored_loadgen::run::{Job, Measurements, RunError, run};
use cored_loadgen::screen::Screen;
use cored_loadgen::server::{EndpointError, Server};
use cored_loadgen::sweep::Sweep;
use cored_loadgen::verify::Verdict;
use cored_loadgen::workload::Tag;
use procfs::process::Process;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::low_level::pipe;

const EXIT_UNABLE: u8 = 1;
/// Invalid command line. clap uses the same code.
const EXIT_USAGE: u8 = 2;
/// What a shell reports for Ctrl-C.
const EXIT_STOPPED: u8 = 130;

fn main() {
    let words: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let args = Args::read(&words).unwrap_or_else(|error| error.exit());
    let code = measure_and_clean_up(&args).unwrap_or_else(|error| error.print());
    // Standard output may be closed, for instance by `head`.
    let _ = io::stdout().flush();
    // Skip the exit handlers of C libraries. After AWS-LC's, a thread that is still connecting would
    // abort the process.
    signal_hook::low_level::exit(code.into())
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("reading back: {0}")]
    ReadBack(#[from] CallError),
    #[error("{name}: {source}")]
    File { name: String, source: io::Error },
    #[error(transparent)]
    Server(#[from] EndpointError),
    #[error("cannot read the keys under {prefix:?} (see --user and --key-prefix): {source}")]
    Access { prefix: String, source: cored_client::Error },
    #[error(
        "this load needs a fill: most of its {keys} keys under {prefix:?} do not exist. Run the \
         fill load first, with the same --keys, --key-prefix and --key-size, and pass --keep to both"
    )]
    NotFilled { prefix: String, keys: u64 },
    #[error(
        "keys may be left under {prefix:?}; remove them with `coredctl del --prefix`: {source}"
    )]
    KeysLeft { prefix: String, source: cored_client::Error },
    #[error(
        "keys may be left under {prefix:?}; remove them with `coredctl del --prefix`: \
         {calls} requests got no response, and the server may still apply them"
    )]
    Pending { prefix: String, calls: u64 },
    #[error("leases are left until they expire: {0}")]
    LeasesLeft(#[source] cored_client::Error),
}

impl Error {
    /// Prints the error, and returns its exit code.
    fn print(&self) -> u8 {
        say(self);
        match self {
            Error::Usage(_) => EXIT_USAGE,
            Error::Run(RunError::Stopped(StopReason::Signal)) => EXIT_STOPPED,
            _ => EXIT_UNABLE,
        }
    }
}

/// Prints a line on stderr, also with --quiet.
fn say(message: impl Display) {
    let message = cored_config::escape::lines(&message.to_string());
    // `eprintln!` would panic once the terminal is gone, before the keys are removed.
    drop(writeln!(io::stderr(), "cored-loadgen: {message}"));
}

fn machine_error(what: &'static str) -> impl FnOnce(io::Error) -> RunError {
    move |source| RunError::Machine { what, source }
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    let name = path.display().to_string();
    move |source| Error::File { name, source }
}

/// An output file. `-` means stdout.
struct Output<'a> {
    path: &'a Path,
    file: Box<dyn Write>,
}

impl Output<'_> {
    fn create(path: &Path) -> Result<Output<'_>, Error> {
        let file: Box<dyn Write> = if path.as_os_str() == "-" {
            Box::new(io::stdout())
        } else {
            Box::new(File::create(path).map_err(file_error(path))?)
        };
        Ok(Output { path, file })
    }

    fn write(mut self, text: &str) -> Result<(), Error> {
        self.file.write_all(text.as_bytes()).map_err(file_error(self.path))
    }
}

/// Returns the exit code. Once the load has started, its keys and leases are removed however it ends.
fn measure_and_clean_up(args: &Args) -> Result<u8, Error> {
    let client = args.client().map_err(Error::Usage)?;
    let job = args.job(&client).map_err(Error::Usage)?;
    let server = block_on(inspect(args, &client, &job))?;
    stop_on_signals(args).map_err(machine_error("handle signals"))?;
    let code = measure(args, &client, &server, job).unwrap_or_else(|error| error.print());
    // The first client's connection was closed with its executor.
    let client = Client::new(client.settings().clone()).pinned(client.pin());
    let cleaned = block_on(async {
        // Ask before the keys are removed, which can clear the alarm.
        if args.invocation.has_no_space() {
            no_space::limits(&client, &server).await.into_iter().for_each(say);
        }
        clean_up(args, &client).await
    });
    match cleaned {
        Ok(()) => Ok(code),
        Err(error) => {
            let cleanup_code = error.print();
            Ok(if code == EXIT_BROKEN { code } else { cleanup_code })
        }
    }
}

/// Runs `work` on an executor of its own, so that its connection is closed during the load.
fn block_on<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    cored_client::runtime().map_err(machine_error("start an executor"))?.block_on(work)
}

/// Identifies the server, and checks that it has the keys that the load needs. For a load with a
/// prefix of its own, checks that the keys can be found again for their removal, and starts to watch
/// the quota.
async fn inspect(args: &Args, client: &Client, job: &Job) -> Result<Server, Error> {
    let server = Server::identify(client).await?;
    if job.plan.needs_fill {
        let prefix = job.plan.prefix.clone();
        let keys = job.plan.settings.picker.count();
        match existing_keys::are_present(client, &job.plan.settings).await {
            Ok(true) => {}
            Ok(false) => return Err(Error::NotFilled { prefix, keys }),
            Err(source) => return Err(Error::Access { prefix, source }),
        }
    }
    if let Some(prefix) = args.own_prefix() {
        let access = cleanup::check_access(client, &prefix).await;
        access.map_err(|source| Error::Access { prefix, source })?;
        if let Some(limit_bytes) = quota::limit_bytes(client).await {
            let invocation = Arc::clone(&args.invocation);
            quota::watch(client, limit_bytes, invocation)
                .map_err(machine_error("start a thread"))?;
        }
    }
    Ok(server)
}

/// Makes these signals stop the load, so that the keys are still removed. A second signal does not
/// exit immediately, because `timeout` and a closing terminal send theirs twice. SIGQUIT still does.
fn stop_on_signals(args: &Args) -> io::Result<()> {
    let (mut signals, sender) = UnixStream::pair()?;
    // Under `nohup`, SIGHUP is ignored, and the load must continue.
    let status = Process::myself().and_then(|it| it.status());
    if status.is_ok_and(|status| status.sigign & (1 << (SIGHUP - 1)) == 0) {
        pipe::register(SIGHUP, sender.try_clone()?)?;
    }
    pipe::register(SIGINT, sender.try_clone()?)?;
    pipe::register(SIGTERM, sender)?;
    let then = match args.own_prefix() {
        Some(prefix) => format!(", then removing the keys under {prefix:?}"),
        None => String::new(),
    };
    let message = format!(
        "stopping: waiting up to {:?} for responses{then}; Ctrl-\\ (SIGQUIT) exits immediately",
        args.patience
    );
    let invocation = Arc::clone(&args.invocation);
    let listen = move || {
        while signals.read_exact(&mut [0]).is_ok() {
            // The lock keeps this message ahead of those that follow from the stop.
            let _stderr = io::stderr().lock();
            invocation.stop_for(StopReason::Signal);
            say(&message);
        }
    };
    thread::Builder::new().name("signals".to_owned()).spawn(listen).map(drop)
}

async fn clean_up(args: &Args, client: &Client) -> Result<(), Error> {
    if args.keep {
        return Ok(());
    }
    // Read first: a write whose response arrives during the deletion may come too late for it.
    let calls = args.invocation.pending_calls.load(Ordering::Relaxed);
    if let Some(prefix) = args.own_prefix() {
        match cleanup::delete_keys(client, &prefix).await {
            Ok(0) => {}
            Ok(keys) => say(format!("removed {keys} keys under {prefix:?}; --keep keeps them")),
            Err(source) => return Err(Error::KeysLeft { prefix, source }),
        }
    }
    let leases = args.invocation.leases().clone();
    cleanup::revoke_leases(client, &leases).await.map_err(Error::LeasesLeft)?;
    match args.own_prefix() {
        Some(prefix) if calls > 0 => Err(Error::Pending { prefix, calls }),
        _ => Ok(()),
    }
}

/// Runs the load and writes its results. Returns the exit code.
fn measure(args: &Args, client: &Client, server: &Server, job: Job) -> Result<u8, Error> {
    // Open the files first, so that a bad path is reported before a long run. Read the baseline
    // before creating the outputs, since it may be one of them.
    let baseline = match &args.baseline {
        Some(path) => Some(Baseline::read(path).map_err(file_error(path))?),
        None => None,
    };
    let json = args.json.as_deref().map(Output::create).transpose()?;
    let html = args.html.as_deref().map(Output::create).transpose()?;
    let mut hlog = match &args.hlog {
        Some(path) => Some(Hlog::create(path, job.names()).map_err(file_error(path))?),
        None => None,
    };
    let mut screen = Screen::new(args.quiet);
    screen.note(&format!("{server}; keys under {:?}", job.plan.prefix));
    let (job, measured, sweep) = if args.sweep {
        let (job, measured, sweep) = find_highest_rate(args, client, server, &mut screen)?;
        (job, measured, Some(sweep))
    } else {
        let measured = run(&job, &mut |progress| {
            screen.show(progress);
            match &mut hlog {
                Some(hlog) if !progress.warming_up => {
                    let start = progress.since_start.saturating_sub(progress.interval);
                    hlog.append(start, progress.interval, progress.record)
                }
                _ => Ok(()),
            }
        })?;
        (job, measured, None)
    };
    screen.clear();
    let verdict = if args.verify { Some(verify(args, &job, &measured)?) } else { None };
    let report = Report {
        server,
        job: &job,
        measured: &measured,
        verdict: verdict.as_ref(),
        sweep: sweep.as_ref(),
        command: &args.command,
    };
    let result = report.json();
    let mut summary = report.table();
    if let Some(baseline) = &baseline {
        summary.push_str(&baseline.table(&result));
    }
    let is_stdout_taken =
        [&json, &html].into_iter().flatten().any(|output| output.path.as_os_str() == "-");
    if let Some(json) = json {
        json.write(&format!("{result:#}\n"))?;
    }
    if let Some(html) = html {
        html.write(&page(&report, baseline.as_ref(), &summary))?;
    }
    if !is_stdout_taken {
        // Ignore errors: the reader may have closed the pipe.
        drop(io::stdout().write_all(summary.as_bytes()));
    }
    Ok(report.exit_code())
}

/// Runs a sweep. Also returns the last run, which is at the rate that was found.
fn find_highest_rate(
    args: &Args,
    client: &Client,
    server: &Server,
    screen: &mut Screen,
) -> Result<(Job, Measurements, Sweep), Error> {
    let mut sweep = Sweep::new(args.slo, args.rate, args.duration);
    let mut last = None;
    while let Some(rate_per_s) = sweep.next_rate() {
        let job = args.step(rate_per_s).job(client).map_err(Error::Usage)?;
        let measured = run(&job, &mut |progress| {
            screen.show(progress);
            Ok(())
        })?;
        let report = Report {
            server,
            job: &job,
            measured: &measured,
            verdict: None,
            sweep: None,
            command: "",
        };
        if let Some(step) = sweep.add(rate_per_s, &job, &measured, report.has_failures()) {
            screen.note(&step.to_string());
        }
        last = Some((job, measured));
    }
    let (job, measured) = last.expect("the first rate is always tried");
    Ok((job, measured, sweep))
}

fn verify(args: &Args, job: &Job, measured: &Measurements) -> Result<Verdict, Error> {
    let settings = &job.plan.settings;
    let plan = ReadBackPlan {
        target: &job.plan.target,
        names: &settings.names,
        value_len_bytes: settings.value_len_bytes,
        tagged: settings.tag == Tag::Number
            && settings.value_len_bytes >= cored_loadgen::tag::TAG_BYTES,
        timeout: args.patience.max(Duration::from_secs(1)),
    };
    block_on(async { Ok(read_back(plan, &measured.outcome.acknowledged).await?) })
}
