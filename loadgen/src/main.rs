//! The `cored-loadgen` binary: parses the command line, runs the load, optionally verifies it, and
//! prints the result.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use cored_client::Client;
use cored_loadgen::args::Args;
use cored_loadgen::baseline::Baseline;
use cored_loadgen::client::CallError;
use cored_loadgen::hlog::Hlog;
use cored_loadgen::page::page;
use cored_loadgen::readback::{ReadBackPlan, read_back};
use cored_loadgen::report::Report;
use cored_loadgen::run::{Job, Measurements, RunError, run};
use cored_loadgen::screen::Screen;
use cored_loadgen::sweep::Sweep;
use cored_loadgen::verify::Verdict;
use cored_loadgen::workload::Tag;

const EXIT_UNABLE: u8 = 1;
/// Invalid command line. clap uses the same code.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let words: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let args = Args::read(&words).unwrap_or_else(|error| error.exit());
    match measure(&args) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("cored-loadgen: {error}");
            ExitCode::from(if matches!(error, Error::Usage(_)) { EXIT_USAGE } else { EXIT_UNABLE })
        }
    }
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

fn measure(args: &Args) -> Result<u8, Error> {
    let client = args.client().map_err(Error::Usage)?;
    let job = args.job(&client).map_err(Error::Usage)?;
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
    let (job, measured, sweep) = if args.sweep {
        let (job, measured, sweep) = find_highest_rate(args, &client, &mut screen)?;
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
    screen: &mut Screen,
) -> Result<(Job, Measurements, Sweep), Error> {
    let mut sweep = Sweep::new(args.slo, args.rate);
    let mut last = None;
    while let Some(rate_per_s) = sweep.next_rate() {
        let job = args.step(rate_per_s).job(client).map_err(Error::Usage)?;
        let measured = run(&job, &mut |progress| {
            screen.show(progress);
            Ok(())
        })?;
        let report =
            Report { job: &job, measured: &measured, verdict: None, sweep: None, command: "" };
        let step = sweep.add(rate_per_s, &job, &measured, report.has_failures());
        screen.note(&step.to_string());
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
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| RunError::Machine { what: "start an executor", source })?;
    let local = tokio::task::LocalSet::new();
    Ok(local.block_on(&runtime, read_back(plan, &measured.outcome.acknowledged))?)
}
