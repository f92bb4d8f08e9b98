//! Reads flag values from the command line, environment or configuration file, and validates their
//! syntax. `validate` validates their meaning.

use std::collections::BTreeMap;

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};

use super::encoding::BYTE_ORDER_MARK;
use super::flag_values::{Provenance, Values};
use super::help::{USAGE, help};
use super::ignored::{self, Cause, IgnoredSetting};
use super::table::{self, Flag, Form, Support};
use super::{Config, Error, Level, Notice, file, validate, value, version_text};

/// Variables that are not flags. etcd's images set the first; the DNS resolver reads the second.
const NOT_FLAGS: &[&str] = &["ETCD_VERSION", "CORED_NAMESERVER", super::UNUSABLE_DATA_VARIABLE];

/// etcd 0.4 flags that etcd still accepts and ignores. `--config` is left out, because anyone who
/// passes it expects a file to be read.
const OBSOLETE: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
];

/// Why the process exits without starting a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EarlyExit {
    /// Help or version output: print it to stdout and exit with 0.
    Print(String),
    /// An invalid command line: print the text to stderr and exit with 2.
    Usage(String),
    /// An invalid configuration: log the error and exit with 1.
    Invalid(Error),
}

impl From<Error> for EarlyExit {
    fn from(error: Error) -> EarlyExit {
        EarlyExit::Invalid(error)
    }
}

/// Reads the configuration from the arguments (excluding the binary name) and environment, or from
/// the configuration file they name. `cpus` is the number of CPUs available to this process.
pub fn read(
    arguments: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
    cpus: usize,
) -> Result<(Config, Vec<Notice>), EarlyExit> {
    let mut values = Values::defaults();
    let mut notices = Vec::new();
    command_line(arguments, &mut values, &mut notices)?;
    // The first name in an environment file may start with the file's byte order mark.
    let unmarked = |(name, value): (String, String)| (name.replace(BYTE_ORDER_MARK, ""), value);
    let environment: BTreeMap<String, String> = environment.into_iter().map(unmarked).collect();
    let variable = || {
        let names = ["CORED_CONFIG_FILE", "ETCD_CONFIG_FILE"];
        names.iter().find_map(|name| environment.get(*name).filter(|path| !path.is_empty()))
    };
    let path = match values.text("config-file") {
        "" => variable().cloned(),
        path => Some(path.to_owned()),
    };
    let ignored = match path {
        Some(path) => {
            let mut ignored = overridden_by_file(&values, environment);
            values = Values::defaults();
            ignored.extend(configuration_file(path, &mut values, &mut notices)?);
            ignored
        }
        None => variables(environment, &mut values, &mut notices)?,
    };
    note_without_effect(&values, &mut notices);
    warn_of_orphans(&values, &mut notices);
    let config = validate::config(&values, cpus, &mut notices)?;
    ignored::check(ignored, &config, &mut notices)?;
    Ok((config, notices))
}

/// Adds a note for each no-effect flag that differs from its default.
fn note_without_effect(values: &Values, notices: &mut Vec<Notice>) {
    for flag in table::flags().filter(|flag| flag.support == Support::NoEffect) {
        let text = values.text(flag.name);
        if text.is_empty() || value::is_same(flag.form, text, flag.default) {
            continue;
        }
        notices.push(Notice {
            // Most of these flags tune something that cored lacks, which is harmless. The tracing
            // flags get a warning, because their user expects traces.
            level: if flag.help == super::no_effect::NO_TRACES { Level::Warn } else { Level::Info },
            text: "flag has no effect in cored",
            key: "flag",
            value: format!("--{}: {}", flag.name, flag.help),
        });
    }
}

/// Warns of each flag that only configures a feature which is off. That is no error, because such flags
/// stay behind once a cluster has formed or taken over.
fn warn_of_orphans(values: &Values, notices: &mut Vec<Notice>) {
    for flag in table::flags().filter(|flag| flag.support != Support::NoEffect) {
        let needed = match flag.name {
            "discovery-srv" | "discovery-srv-name" => "discovery-srv",
            name if name.starts_with("discovery-") => "discovery-endpoints",
            name if name.starts_with("follow-") => "follow",
            _ => continue,
        };
        let is_default = value::is_same(flag.form, values.text(flag.name), flag.default);
        if !is_default && values.text(needed).is_empty() {
            let value = format!("--{} needs --{needed}", flag.name);
            notices.push(Notice {
                level: Level::Warn,
                text: "flag is ignored",
                key: "flag",
                value,
            });
        }
    }
}

/// Returns the flags and variables that are ignored because of `--config-file`.
fn overridden_by_file(
    values: &Values,
    environment: BTreeMap<String, String>,
) -> Vec<IgnoredSetting> {
    let flags =
        table::flags().filter(|flag| flag.name != "config-file" && values.is_set(flag.name));
    let flags = flags.map(|flag| (format!("--{}", flag.name), values.text(flag.name).to_owned()));
    let variables = environment.into_iter().filter(|(name, value)| {
        let is_ours = name.starts_with("ETCD_") || name.starts_with("CORED_");
        let is_used = name.ends_with("_CONFIG_FILE") || NOT_FLAGS.contains(&name.as_str());
        is_ours && !is_used && !value.is_empty()
    });
    let ignored = |(name, value)| IgnoredSetting { name, value, cause: Cause::NextToFile };
    flags.chain(variables).map(ignored).collect()
}

/// Reads a configuration file into `values`. Returns the settings it ignored.
fn configuration_file(
    path: String,
    values: &mut Values,
    notices: &mut Vec<Notice>,
) -> Result<Vec<IgnoredSetting>, Error> {
    let file::Content { settings, ignored } = file::read(&path)?;
    for (flag, setting) in settings {
        values.set(flag, setting.text, Provenance::File);
    }
    notices.push(Notice {
        level: Level::Info,
        text: "loaded server configuration, other configuration command line flags and environment \
               variables will be ignored if provided",
        key: "path",
        value: path,
    });
    Ok(ignored)
}

fn command_line(
    arguments: impl IntoIterator<Item = String>,
    values: &mut Values,
    notices: &mut Vec<Notice>,
) -> Result<(), EarlyExit> {
    let matches = command().try_get_matches_from(to_clap_arguments(arguments, notices));
    let matches = matches.map_err(|error| to_go_error(&error))?;
    if matches.get_flag("help") {
        return Err(EarlyExit::Print(help()));
    }
    for flag in table::flags() {
        let Some(texts) = matches.get_many::<String>(flag.name) else { continue };
        let text = texts.map(String::as_str).collect::<Vec<_>>().join(",");
        if let Err(reason) = value::check(flag.form, &text) {
            let kind = if flag.form == Form::Bool { "boolean value" } else { "value" };
            let name = flag.name;
            let article = if flag.form == Form::Bool { "" } else { "flag " };
            let line = format!("invalid {kind} {text:?} for {article}-{name}: {reason}");
            return Err(usage(&line));
        }
        values.set(flag.name, text, Provenance::CommandLine);
    }
    if let Some(rest) = matches.get_many::<String>("rest").and_then(|mut rest| rest.next()) {
        return Err(Error::NotAFlag(rest.clone()).into());
    }
    if matches.get_flag("version") {
        return Err(EarlyExit::Print(version_text()));
    }
    Ok(())
}

/// Converts the flag table to a clap command. clap treats every value as a string, because Go's
/// formats differ from its own.
fn command() -> Command {
    let text = || ValueParser::string();
    let flags = table::flags().map(|flag| {
        let arg = Arg::new(flag.name).long(flag.name).value_parser(text());
        let arg = arg.action(ArgAction::Set).allow_hyphen_values(true);
        match flag.form {
            Form::Bool => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
            // Feature gates accumulate. For any other flag, the last value wins.
            Form::Gates => arg.num_args(1).action(ArgAction::Append),
            _ => arg.num_args(1),
        }
    });
    let rest = Arg::new("rest").num_args(0..).last(true);
    Command::new("cored")
        .no_binary_name(true)
        .disable_help_flag(true)
        .disable_version_flag(true)
        .args_override_self(true)
        .args(flags)
        .arg(Arg::new("help").long("help").visible_alias("h").action(ArgAction::SetTrue))
        .arg(Arg::new("version").long("version").action(ArgAction::SetTrue))
        .arg(rest.value_parser(text()))
}

/// Rewrites Go-style arguments for clap: Go accepts single-dash flags, and stops parsing at the
/// first non-flag argument.
fn to_clap_arguments(
    arguments: impl IntoIterator<Item = String>,
    notices: &mut Vec<Notice>,
) -> Vec<String> {
    let mut read = Vec::new();
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let name = argument.strip_prefix("--").or(argument.strip_prefix('-'));
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            // `--` ends flag parsing in both Go and clap.
            read.push("--".to_owned());
            if argument != "--" {
                read.push(argument);
            }
            break;
        };
        let (name, value) = split_value(name);
        if OBSOLETE.contains(&name) {
            notices.push(Notice {
                level: Level::Warn,
                text: "flag is no longer supported and is ignored",
                key: "flag",
                value: format!("--{name}"),
            });
            continue;
        }
        let flag = table::find(name);
        // Map an older name to the current one.
        let name = flag.map_or(name, |flag| flag.name);
        read.push(match value {
            Some(value) => format!("--{name}={value}"),
            None => format!("--{name}"),
        });
        if value.is_none() && flag.is_some_and(|flag| flag.form != Form::Bool) {
            read.extend(arguments.next());
        }
    }
    read.extend(arguments);
    read
}

/// Returns the arguments with secret values redacted.
pub fn without_secrets(arguments: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut shown = Vec::new();
    // The flag whose value is the next argument.
    let mut awaits_value: Option<&Flag> = None;
    for argument in arguments {
        if let Some(flag) = awaits_value.take() {
            shown.push(flag.shown(&argument).to_owned());
            continue;
        }
        let (name, value) = split_value(&argument);
        let bare_name = name.strip_prefix("--").or(name.strip_prefix('-'));
        match (bare_name.and_then(table::find), value) {
            (Some(flag), Some(value)) => shown.push(format!("{name}={}", flag.shown(value))),
            (Some(flag), None) if flag.form != Form::Bool => {
                awaits_value = Some(flag);
                shown.push(argument);
            }
            _ => shown.push(argument),
        }
    }
    shown
}

/// Splits `name=value`.
fn split_value(argument: &str) -> (&str, Option<&str>) {
    argument.split_once('=').map_or((argument, None), |(name, value)| (name, Some(value)))
}

fn to_go_error(error: &clap::Error) -> EarlyExit {
    let named = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(name)) => name.as_str(),
        _ => "",
    };
    let name = named.trim_start_matches('-').split(['=', ' ']).next().unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument => usage(&format!("flag provided but not defined: -{name}")),
        ErrorKind::InvalidValue | ErrorKind::TooFewValues | ErrorKind::WrongNumberOfValues => {
            usage(&format!("flag needs an argument: -{name}"))
        }
        _ => usage(error.to_string().trim_end()),
    }
}

fn usage(line: &str) -> EarlyExit {
    EarlyExit::Usage(format!("{line}\n{USAGE}"))
}

/// Reads the environment variables into `values`, and returns those that have no effect. The first
/// variable for a flag wins. `CORED_…` is read first, then `ETCD_…`, and last the old
/// `ETCD_EXPERIMENTAL_…` names, which etcd ignores.
fn variables(
    environment: BTreeMap<String, String>,
    values: &mut Values,
    notices: &mut Vec<Notice>,
) -> Result<Vec<IgnoredSetting>, Error> {
    let mut ignored = Vec::new();
    let is_old = |variable: &str| variable.starts_with("ETCD_EXPERIMENTAL_");
    let mut environment = Vec::from_iter(environment);
    environment.sort_by_key(|(variable, _)| is_old(variable));
    for (variable, value) in environment {
        let Some((prefix @ ("CORED" | "ETCD"), name)) = variable.split_once('_') else { continue };
        let flag = table::find(&name.to_lowercase().replace('_', "-"));
        let flag = flag.filter(|flag| prefix == "CORED" || flag.support != Support::Own);
        let cause = match flag {
            None if NOT_FLAGS.contains(&variable.as_str()) => continue,
            None => Cause::UnknownVariable,
            Some(_) if value.is_empty() => continue,
            Some(flag) if values.is_given(flag.name) => Cause::ShadowedVariable,
            Some(flag) => match value::check(flag.form, &value) {
                Err(_) if is_old(&variable) => Cause::InvalidValue,
                Err(reason) => return Err(Error::Variable { variable, value, reason }),
                Ok(()) => {
                    notices.push(Notice {
                        level: Level::Info,
                        text: "recognized and used environment variable",
                        key: "variable",
                        value: format!("{variable}={}", flag.shown(&value)),
                    });
                    values.set(flag.name, value, Provenance::Environment);
                    continue;
                }
            },
        };
        ignored.push(IgnoredSetting { name: variable, value, cause });
    }
    Ok(ignored)
}
