//! Parses the logging flags.

use std::time::Duration;

use serde_json::{Map, Value};

use super::Error;
use super::flag_values::Values;

/// A log message deferred until logging is set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub level: Level,
    pub text: &'static str,
    /// The name of the structured field that holds `value`.
    pub key: &'static str,
    pub value: String,
}

/// The size used when `maxsize` is 0 or absent.
const ROTATION_SIZE_MIB: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    /// The reason for an abnormal exit, which is always logged.
    Fatal,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    pub level: Level,
    /// `--log-outputs`: `stderr`, `stdout` or file paths.
    pub outputs: Vec<String>,
    pub format: LogFormat,
    /// `--enable-log-rotation`. Applies to the single file among the outputs.
    pub rotation: Option<Rotation>,
}

/// `--log-rotation-config-json`, with the semantics of `lumberjack`, the library etcd uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// `maxsize`: the file is rotated before it exceeds this size.
    pub size_bytes_max: u64,
    /// `maxage`: older rotated files are deleted.
    pub age_max: Option<Duration>,
    /// `maxbackups`: only this many of the latest rotated files are kept.
    pub backups_max: Option<usize>,
    /// `localtime`: rotated file names use local time instead of UTC.
    pub local_time: bool,
    /// `compress`: rotated files are compressed with gzip.
    pub compress: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Json,
    /// Tab-separated fields.
    Console,
    /// Used when no logging flag is set: JSON, except on a terminal, which gets only warnings and
    /// errors as plain lines.
    Auto,
}

impl Default for LogConfig {
    /// Used until the flags have been parsed.
    fn default() -> LogConfig {
        LogConfig {
            level: Level::Info,
            outputs: vec!["stderr".to_owned()],
            format: LogFormat::Auto,
            rotation: None,
        }
    }
}

pub(super) fn read(values: &Values) -> Result<LogConfig, Error> {
    if values.text("logger") != "zap" {
        return Err(Error::Logger(values.text("logger").to_owned()));
    }
    let level = match values.text("log-level").to_lowercase().as_str() {
        "debug" => Level::Debug,
        "info" | "" => Level::Info,
        "warn" | "warning" => Level::Warn,
        "error" | "dpanic" | "panic" | "fatal" => Level::Error,
        _ => return Err(Error::LogLevel(values.text("log-level").to_owned())),
    };
    let is_configured =
        ["log-level", "log-format", "log-outputs"].iter().any(|flag| values.is_set(flag));
    let format = match values.text("log-format") {
        "json" | "" if is_configured => LogFormat::Json,
        "json" => LogFormat::Auto,
        "console" => LogFormat::Console,
        other => return Err(Error::LogFormat(other.to_owned())),
    };
    let mut outputs: Vec<String> = Vec::new();
    for output in values.list("log-outputs").iter().filter(|output| !output.is_empty()) {
        let output = match output.as_str() {
            // systemd connects standard error to its journal.
            "default" | "systemd/journal" => "stderr",
            output => output.strip_prefix("file://").unwrap_or(output),
        };
        if !outputs.iter().any(|known| known == output) {
            outputs.push(output.to_owned());
        }
    }
    if outputs.is_empty() {
        outputs.push("stderr".to_owned());
    }
    let rotates = values.boolean("enable-log-rotation");
    let rotation = if rotates { Some(rotation(values, &outputs)?) } else { None };
    Ok(LogConfig { level, outputs, format, rotation })
}

fn rotation(values: &Values, outputs: &[String]) -> Result<Rotation, Error> {
    let files = outputs.iter().filter(|output| !matches!(output.as_str(), "stderr" | "stdout"));
    // etcd also accepts `stdout,stderr`, and rotates nothing then.
    if matches!((files.count(), values.list("log-outputs").len()), (0, ..=1) | (2.., _)) {
        return Err(Error::RotationOutput);
    }
    let fields: Map<String, Value> = serde_json::from_str(values.text("log-rotation-config-json"))
        .map_err(|error| Error::Rotation(error.to_string()))?;
    // As in Go's JSON decoder, names are case-insensitive and `null` means absent.
    let field = |name: &str| {
        let found = fields.iter().rfind(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value).filter(|value| !value.is_null())
    };
    let wrong = |name: &str, wanted: &str| Error::Rotation(format!("{name} must be {wanted}"));
    let positive = |name: &str| {
        let number = match field(name) {
            Some(value) => value.as_i64().ok_or_else(|| wrong(name, "an integer"))?,
            None => 0,
        };
        Ok::<_, Error>(u64::try_from(number).ok().filter(|number| *number > 0))
    };
    let is_on = |name: &str| match field(name) {
        Some(value) => value.as_bool().ok_or_else(|| wrong(name, "true or false")),
        None => Ok(false),
    };
    Ok(Rotation {
        size_bytes_max: positive("maxsize")?.unwrap_or(ROTATION_SIZE_MIB).saturating_mul(1 << 20),
        age_max: positive("maxage")?.map(|days| Duration::from_secs(days.saturating_mul(86_400))),
        backups_max: positive("maxbackups")?.and_then(|count| usize::try_from(count).ok()),
        local_time: is_on("localtime")?,
        compress: is_on("compress")?,
    })
}
