//! Reads the values of flags from command line, environment or configuration file, and checks their format. `check`
//! checks what they mean.

use std::collections::BTreeMap;

use clap::builder::ValueParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};

use super::flag::CLIENT_ALLOWED_CN;
use super::help::{USAGE, help};
use super::ignored::{self, Cause, Ignored};
use super::table::{self, FLAGS, Flag, Form, Support};
use super::{Config, Error, Level, check, file, value, version_text};

/// Variables that set no flag. Container images of etcd set the first one. The other one is for `dns`.
const NOT_FLAGS: &[&str] = &["ETCD_VERSION", "CORED_NAMESERVER"];

/// Flags of etcd 0.4 that etcd still accepts and ignores. Not so `--config`: whoever gives it expects a file to be read.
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

/// A message for the log, which is not set up yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The level.
    pub level: Level,
    /// The message.
    pub text: &'static str,
    /// The name of the value.
    pub key: &'static str,
    /// A value that belongs to the message.
    pub value: String,
}

/// Why the program ends without starting a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The user asked for this text: print it to standard output, exit with 0.
    Print(String),
    /// The command line is invalid: print the text to standard error, exit with 2.
    Usage(String),
    /// The configuration is invalid: log the error, exit with 1.
    Invalid(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Invalid(error)
    }
}

/// The source of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    Default,
    File,
    Environment,
    CommandLine,
}

/// The values of all flags. Their format has been checked.
#[derive(Debug)]
pub(super) struct Values(BTreeMap<&'static str, (String, Source)>);

impl Values {
    /// The value of a flag.
    pub(super) fn text(&self, flag: &str) -> &str {
        &self.0[flag].0
    }

    /// The items of a list. Empty ones count only in a file, where they were written as items.
    pub(super) fn list(&self, flag: &str) -> Vec<String> {
        match &self.0[flag] {
            (text, Source::File) => {
                text.split_terminator(file::ITEM_END).map(str::to_owned).collect()
            }
            (text, _) => {
                text.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
            }
        }
    }

    /// Whether the value is not just the default.
    pub(super) fn is_set(&self, flag: &str) -> bool {
        self.0[flag].1 != Source::Default
    }

    /// Whether it was given on the command line or in the environment.
    pub(super) fn is_given(&self, flag: &str) -> bool {
        matches!(self.0[flag].1, Source::Environment | Source::CommandLine)
    }
}

/// Reads the configuration from the arguments (without the program's name) and the environment, or from the
/// configuration file that one of them names. `cpus` is the number of CPUs that this process may use.
///
/// # Errors
/// See [`Stop`].
pub fn read(
    arguments: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
    cpus: usize,
) -> Result<(Config, Vec<Note>), Stop> {
    let mut values = defaults();
    let mut notes = Vec::new();
    command_line(arguments, &mut values, &mut notes)?;
    let environment: BTreeMap<String, String> = environment.into_iter().collect();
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
            let mut ignored = next_to_file(&values, environment);
            values = defaults();
            ignored.extend(configuration_file(path, &mut values, &mut notes)?);
            ignored
        }
        None => variables(environment, &mut values, &mut notes)?,
    };
    note_without_effect(&values, &mut notes);
    let config = check::config(&values, cpus, &mut notes)?;
    ignored::check(ignored, &config, &mut notes)?;
    Ok((config, notes))
}

fn defaults() -> Values {
    let default = |flag: &Flag| (flag.name, (flag.default.to_owned(), Source::Default));
    Values(FLAGS.iter().chain([&CLIENT_ALLOWED_CN]).map(default).collect())
}

/// Adds notes for the flags that have no effect, unless they have their default value.
fn note_without_effect(values: &Values, notes: &mut Vec<Note>) {
    for flag in FLAGS.iter().filter(|flag| flag.support == Support::NoEffect) {
        let text = values.text(flag.name);
        if text.is_empty() || value::is_same(flag.form, text, flag.default) {
            continue;
        }
        notes.push(Note {
            // The other flags tune what cored does not have. Here, somebody waits for traces.
            level: if flag.help == table::NO_TRACES { Level::Warn } else { Level::Info },
            text: "flag changes nothing here",
            key: "flag",
            value: format!("--{}: {}", flag.name, flag.help),
        });
    }
}

/// The flags and variables that a configuration file replaces.
fn next_to_file(values: &Values, environment: BTreeMap<String, String>) -> Vec<Ignored> {
    let flags = FLAGS.iter().filter(|flag| flag.name != "config-file" && values.is_set(flag.name));
    let flags = flags.map(|flag| (format!("--{}", flag.name), values.text(flag.name).to_owned()));
    let variables = environment.into_iter().filter(|(name, value)| {
        let is_ours = name.starts_with("ETCD_") || name.starts_with("CORED_");
        let is_used = name.ends_with("_CONFIG_FILE") || NOT_FLAGS.contains(&name.as_str());
        is_ours && !is_used && !value.is_empty()
    });
    let ignored = |(name, value)| Ignored { name, value, cause: Cause::NextToFile };
    flags.chain(variables).map(ignored).collect()
}

/// Reads the values of a configuration file. Returns what it has besides.
fn configuration_file(
    path: String,
    values: &mut Values,
    notes: &mut Vec<Note>,
) -> Result<Vec<Ignored>, Error> {
    let file::Content { settings, ignored } = file::read(&path)?;
    values.0.extend(settings.into_iter().map(|(flag, it)| (flag, (it.text, Source::File))));
    notes.push(Note {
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
    notes: &mut Vec<Note>,
) -> Result<(), Stop> {
    let matches = command().try_get_matches_from(as_clap_reads(arguments, notes));
    let matches = matches.map_err(|error| in_gos_words(&error))?;
    if matches.get_flag("help") {
        return Err(Stop::Print(help()));
    }
    for flag in FLAGS {
        let Some(texts) = matches.get_many::<String>(flag.name) else { continue };
        let text = texts.map(String::as_str).collect::<Vec<_>>().join(",");
        if let Err(reason) = value::check(flag.form, &text) {
            let kind = if flag.form == Form::Bool { "boolean value" } else { "value" };
            let name = flag.name;
            let article = if flag.form == Form::Bool { "" } else { "flag " };
            let line = format!("invalid {kind} {text:?} for {article}-{name}: {reason}");
            return Err(usage(&line));
        }
        values.0.insert(flag.name, (text, Source::CommandLine));
    }
    if let Some(rest) = matches.get_many::<String>("rest").and_then(|mut rest| rest.next()) {
        return Err(Error::NotAFlag(rest.clone()).into());
    }
    if matches.get_flag("version") {
        return Err(Stop::Print(version_text()));
    }
    Ok(())
}

/// Converts the table to clap's form. All values are texts for clap, because Go's formats differ from clap's.
fn command() -> Command {
    let text = || ValueParser::string();
    let flags = FLAGS.iter().map(|flag| {
        let arg = Arg::new(flag.name).long(flag.name).value_parser(text());
        let arg = arg.action(ArgAction::Set).allow_hyphen_values(true);
        match flag.form {
            Form::Bool => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
            // Of any other flag, the last value wins.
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

/// Converts arguments from Go's rules to clap's: Go also accepts flags with one dash, and the first argument that is
/// not a flag ends the flags.
fn as_clap_reads(
    arguments: impl IntoIterator<Item = String>,
    notes: &mut Vec<Note>,
) -> Vec<String> {
    let mut read = Vec::new();
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let name = argument.strip_prefix("--").or(argument.strip_prefix('-'));
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            // Two dashes end the flags, for Go and for clap.
            read.push("--".to_owned());
            read.extend(Some(argument).filter(|argument| argument != "--"));
            break;
        };
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (name, None),
        };
        if OBSOLETE.contains(&name) {
            let (text, value) = ("flag is no longer supported and is ignored", format!("--{name}"));
            notes.push(Note { level: Level::Warn, text, key: "flag", value });
            continue;
        }
        let flag = table::find(name);
        // The current name, also if an older name was given.
        let name = flag.map_or(name, |flag| flag.name);
        read.push(value.map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")));
        if value.is_none() && flag.is_some_and(|flag| flag.form != Form::Bool) {
            read.extend(arguments.next());
        }
    }
    read.extend(arguments);
    read
}

/// The arguments of a command line as they may be shown.
pub fn without_secrets(arguments: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut flag: Option<&Flag> = None;
    let shown = arguments.into_iter().map(|argument| {
        if let Some(flag) = flag.take() {
            return flag.shown(&argument).to_owned();
        }
        let (name, value) = match argument.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (&*argument, None),
        };
        let named = name.strip_prefix('-').map(|name| name.strip_prefix('-').unwrap_or(name));
        match (named.and_then(table::find), value) {
            (Some(flag), Some(value)) => format!("{name}={}", flag.shown(value)),
            (found, _) => {
                flag = found.filter(|flag| flag.form != Form::Bool);
                argument
            }
        }
    });
    shown.collect()
}

fn in_gos_words(error: &clap::Error) -> Stop {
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

fn usage(line: &str) -> Stop {
    Stop::Usage(format!("{line}\n{USAGE}"))
}

/// Reads the environment variables, and returns those without effect. `CORED_…` is read first and so has priority over
/// `ETCD_…`, and both over the old names, which etcd ignores.
fn variables(
    environment: BTreeMap<String, String>,
    values: &mut Values,
    notes: &mut Vec<Note>,
) -> Result<Vec<Ignored>, Error> {
    let mut ignored = Vec::new();
    let is_old = |variable: &str| variable.starts_with("ETCD_EXPERIMENTAL_");
    let mut environment = Vec::from_iter(environment);
    environment.sort_by_key(|(variable, _)| is_old(variable));
    for (variable, value) in environment {
        let Some((prefix @ ("CORED" | "ETCD"), name)) = variable.split_once('_') else { continue };
        let flag = table::find(&name.to_lowercase().replace('_', "-"));
        let flag = flag.filter(|flag| prefix == "CORED" || flag.support != Support::Own);
        match flag {
            None if NOT_FLAGS.contains(&variable.as_str()) => {}
            None => ignored.push(Ignored { name: variable, value, cause: Cause::UnknownVariable }),
            Some(_) if value.is_empty() => {}
            Some(flag) if values.is_given(flag.name) => {
                ignored.push(Ignored { name: variable, value, cause: Cause::ShadowedVariable });
            }
            Some(flag) if is_old(&variable) && value::check(flag.form, &value).is_err() => {
                ignored.push(Ignored { name: variable, value, cause: Cause::InvalidValue });
            }
            Some(flag) => {
                if let Err(reason) = value::check(flag.form, &value) {
                    return Err(Error::Variable { variable, value, reason });
                }
                notes.push(Note {
                    level: Level::Info,
                    text: "recognized and used environment variable",
                    key: "variable",
                    value: format!("{variable}={}", flag.shown(&value)),
                });
                values.0.insert(flag.name, (value, Source::Environment));
            }
        }
    }
    Ok(ignored)
}
