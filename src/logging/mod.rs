//! Writes `tracing` events as log lines in etcd's format (JSON or console), to standard error,
//! standard output or files.
//!
//! ```text
//! {"level":"info","ts":"2026-11-24T15:27:49.136753Z","caller":"cores/mod.rs:139","msg":"…","key":…}
//! 2026-11-24T15:27:49.136753Z<tab>info<tab>cores/mod.rs:139<tab>…<tab>{"key": …}
//! ```
//!
//! On a terminal, unless a flag sets the format, only warnings and errors are written:
//! `warning: … (key: …)`.
//!
//! Logging never blocks: each output has its own thread and a bounded queue. Repeated lines are
//! rate-limited: the latest one is held back and written later.

pub mod audit;
mod line;
mod output;
mod rate_limit;
mod rotation;

use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::panic::Location;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use cored_config::{LogConfig, LogFormat, Rotation, escape};
use parking_lot::{Condvar, Mutex};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use line::{Format, Line};
use output::{Output, Writer, append_to};
use rate_limit::{INTERVAL_MS, RateLimiter};
use rotation::RotatingFile;

static LOG: OnceLock<Arc<Log>> = OnceLock::new();

/// How long to wait at exit for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Sets up logging for the process. Fails if it is already set up.
pub fn start(config: &LogConfig) -> io::Result<()> {
    let log = Arc::new(Log::open(config)?);
    let repeating = Arc::clone(&log);
    thread::Builder::new().name("log-repeats".into()).spawn(move || repeating.log_held())?;
    let subscriber = tracing_subscriber::registry().with(Lines(Arc::clone(&log)));
    tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;
    LOG.set(log).map_err(|_| io::ErrorKind::AlreadyExists.into())
}

/// Writes `text` to standard error, with control characters escaped. Only blocks if logging has not been
/// set up.
pub fn print_stderr(text: &str) {
    let text = escape::lines(text);
    match LOG.get() {
        Some(log) => log.stderr.add(&text, true),
        // Standard error may be closed.
        None => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Logs why the process is about to exit, at etcd's level `fatal`, on which alerts rely. Neither
/// `--log-level` nor the rate limit applies. Does nothing if logging has not been set up.
#[track_caller]
pub fn fatal(message: &str, error: &dyn fmt::Display, exit_code: u8) {
    let Some(log) = LOG.get() else { return };
    let mut line = Line::new(cored_config::Level::Fatal, message);
    let location = Location::caller();
    line.caller = caller(location.file(), location.line());
    line.fields.insert("error".to_owned(), error.to_string().into());
    line.fields.insert("exit-code".to_owned(), exit_code.into());
    log.write(&line);
}

/// Flushes all outputs, with a short timeout. Must be called before the process exits.
pub fn finish() {
    if let Some(log) = LOG.get() {
        log.write_held(true);
        let until = Instant::now() + FLUSH_TIMEOUT;
        log.outputs.iter().chain([&log.stderr]).for_each(|output| output.finish(until));
        audit::finish(until);
    }
}

/// Whether the log goes to a terminal and no flag sets its format.
pub fn is_human_readable(config: &LogConfig) -> bool {
    config.format == LogFormat::Auto && io::stderr().is_terminal()
}

/// Opens `stderr`, `stdout` or a file.
fn open(name: &str, rotation: Option<Rotation>) -> io::Result<Writer> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
    let file: File = match (name, rotation) {
        ("stderr", _) => io::stderr().as_fd().try_clone_to_owned()?.into(),
        ("stdout", _) => io::stdout().as_fd().try_clone_to_owned()?.into(),
        (path, None) => append_to(path.as_ref()).map_err(named)?,
        (path, Some(rotation)) => {
            let mut file = RotatingFile::open(path.as_ref(), rotation).map_err(named)?;
            return Ok(Box::new(move |lines| _ = file.write(lines)));
        }
    };
    Ok(Box::new(move |lines| _ = output::write(&file, lines)))
}

struct Log {
    level: cored_config::Level,
    form: Format,
    outputs: Vec<Output>,
    /// Standard error, even if the log goes elsewhere.
    stderr: Output,
    repeats: Mutex<RateLimiter>,
    /// Notified when a line is held back.
    has_held: Condvar,
    began: Instant,
}

impl Log {
    fn open(config: &LogConfig) -> io::Result<Log> {
        let (level, form) = match config.format {
            _ if is_human_readable(config) => (cored_config::Level::Warn, Format::Plain),
            LogFormat::Json | LogFormat::Auto => (config.level, Format::Json),
            LogFormat::Console => (config.level, Format::Console),
        };
        let start = |name: &str| {
            let left_out = move |count| {
                let mut line = Line::new(
                    cored_config::Level::Warn,
                    "dropped log lines because the output was blocked",
                );
                line.left_out(count);
                line.text(form)
            };
            Output::start(open(name, config.rotation)?, Box::new(left_out))
        };
        let outputs: Vec<Output> =
            config.outputs.iter().map(|name| start(name)).collect::<Result<_, _>>()?;
        let stderr = match config.outputs.iter().position(|name| name == "stderr") {
            Some(at) => outputs[at].clone(),
            None => start("stderr")?,
        };
        Ok(Log {
            level,
            form,
            outputs,
            stderr,
            repeats: Mutex::default(),
            has_held: Condvar::new(),
            began: Instant::now(),
        })
    }

    fn add(&self, line: Line) {
        let mut repeats = self.repeats.lock();
        let line = repeats.pass(line, self.now_ms());
        drop(repeats);
        match line {
            Some(line) => self.write(&line),
            None => _ = self.has_held.notify_one(),
        }
    }

    fn write(&self, line: &Line) {
        let text = line.text(self.form);
        let is_error = line.level >= cored_config::Level::Error;
        self.outputs.iter().for_each(|output| output.add(&text, is_error));
    }

    /// Writes the held-back lines that are due, or all of them if `all`.
    fn write_held(&self, all: bool) {
        let due = self.repeats.lock().due(self.now_ms(), all);
        due.iter().for_each(|line| self.write(line));
    }

    /// Periodically writes held-back lines. Runs on its own thread until the process exits.
    fn log_held(&self) {
        loop {
            self.has_held.wait_while(&mut self.repeats.lock(), |repeats| !repeats.has_held());
            thread::sleep(Duration::from_millis(INTERVAL_MS));
            self.write_held(false);
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

struct Lines(Arc<Log>);

impl<S: Subscriber> Layer<S> for Lines {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        // From other crates, log only warnings and errors.
        let ours = metadata.target().starts_with("cored");
        level(metadata.level()) >= self.0.level && (ours || *metadata.level() <= Level::WARN)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = Line::new(level(event.metadata().level()), "");
        event.record(&mut line);
        let metadata = event.metadata();
        line.caller = caller(metadata.file().unwrap_or("?"), metadata.line().unwrap_or(0));
        self.0.add(line);
    }
}

fn level(level: &Level) -> cored_config::Level {
    match *level {
        Level::ERROR => cored_config::Level::Error,
        Level::WARN => cored_config::Level::Warn,
        Level::INFO => cored_config::Level::Info,
        _ => cored_config::Level::Debug,
    }
}

/// Directory, file and line of an event, in the form of zap (etcd's logger). For a file directly in
/// a crate's `src`, the directory is the crate's.
fn caller(file: &str, line: u32) -> String {
    let file = file.replace("/src/", "/");
    let directory = file.rmatch_indices('/').nth(1).map_or(0, |(at, _)| at + 1);
    format!("{}:{line}", &file[directory..])
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_caller_names_its_module_or_crate() {
        assert_eq!(caller("src/cores/mod.rs", 7), "cores/mod.rs:7");
        assert_eq!(caller("crates/disk/src/dump.rs", 7), "disk/dump.rs:7");
        assert_eq!(caller("crates/net/src/tls/files.rs", 7), "tls/files.rs:7");
    }

    #[test]
    fn events_at_or_above_the_level_reach_every_output() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = |name: &str| directory.path().join(name).display().to_string();
        let config = LogConfig {
            level: cored_config::Level::Warn,
            outputs: vec![path("a"), path("b")],
            format: LogFormat::Json,
            rotation: None,
        };
        let log = Arc::new(Log::open(&config).expect("files can be created"));
        let subscriber = tracing_subscriber::registry().with(Lines(Arc::clone(&log)));
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("too quiet");
            tracing::warn!(log_number = 3, path = %"/x", "loud enough");
        });
        let until = Instant::now() + cored_net::testing::wait::TIMEOUT;
        log.outputs.iter().for_each(|output| output.finish(until));
        audit::finish(until);
        for name in ["a", "b"] {
            let text = std::fs::read_to_string(path(name)).expect("written");
            let line: Value = serde_json::from_str(&text).expect("one line of JSON");
            assert_eq!(line["msg"], "loud enough");
            assert_eq!((&line["log-number"], &line["path"]), (&3.into(), &"/x".into()));
            assert!(line["caller"].as_str().expect("text").starts_with("logging/mod.rs:"));
        }
    }

    #[test]
    fn an_open_error_names_the_output() {
        let outputs = vec!["/no/such/directory/log".to_owned()];
        let opened = Log::open(&LogConfig { outputs, ..LogConfig::default() });
        assert!(opened.is_err_and(|error| error.to_string().contains("/no/such/directory")));
    }
}
