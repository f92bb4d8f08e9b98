//! Reports invalid command lines in etcdctl's wording. That is also why commands take their
//! positional arguments as a list of `words`, and count them themselves.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Args, Command};
use cored_config::encoding::BYTE_ORDER_MARK;

use crate::client::flags::FlagError;
use crate::failure::{Code, Failure};
use crate::go;

/// The name this binary was invoked as.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Name {
    Coredctl,
    Etcdctl,
    Etcdutl,
}

impl Name {
    pub fn new() -> Name {
        let path = std::env::args_os().next().unwrap_or_default();
        match Path::new(&path).file_name().and_then(|name| name.to_str()) {
            Some("etcdctl") => Name::Etcdctl,
            Some("etcdutl") => Name::Etcdutl,
            _ => Name::Coredctl,
        }
    }

    pub fn text(self) -> &'static str {
        match self {
            Name::Coredctl => "coredctl",
            Name::Etcdctl => "etcdctl",
            Name::Etcdutl => "etcdutl",
        }
    }
}

/// The arguments of a command that accepts none.
#[derive(Args, Debug)]
pub struct NoArguments {
    #[arg(hide = true)]
    pub words: Vec<String>,
}

/// These commands must be able to name a user, a role or a member that another client has created.
const FOR_ANY_NAME: [&str; 5] = ["delete", "get", "remove", "replace", "revoke-role"];

/// Fails if a path or a name has a control character. The carriage return from a script with CRLF line
/// endings would otherwise name another file or user, which looks the same.
pub fn reject_control_characters(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    for argument in command.get_arguments() {
        let values = matches.try_get_raw(argument.get_id().as_str()).ok().flatten();
        for value in values.into_iter().flatten() {
            let value = value.to_string_lossy();
            let name = path_or_name(argument, &value);
            if name.contains(is_stray) {
                return Err(FlagError::control_character(name).into());
            }
        }
    }
    if let Some((name, matches)) = matches.subcommand()
        && !FOR_ANY_NAME.contains(&name)
        && let Some(command) = command.find_subcommand(name)
    {
        return reject_control_characters(command, matches);
    }
    Ok(())
}

/// Whether `c` is invisible, and more likely comes from how a file was saved than from its author.
pub fn is_stray(c: char) -> bool {
    c.is_control() || c == BYTE_ORDER_MARK
}

/// The part of `value` that is neither a key, a value nor a secret, which may all have any bytes.
fn path_or_name<'a>(argument: &Arg, value: &'a str) -> &'a str {
    let id = argument.get_id().as_str();
    let form = argument.get_value_names().and_then(<[_]>::first).map_or("", |it| it.as_str());
    let is_bytes = argument.get_value_parser().type_id() == TypeId::of::<OsString>();
    let is_key = id.ends_with("prefix") || form.contains(" KEY");
    let is_secret = id.ends_with("password") || id == "auth_jwt_token";
    // A roster may have several lines, so its parser checks the names.
    if is_bytes || is_key || is_secret || id == "roster" {
        ""
    } else if form.ends_with("[:PASSWORD]") {
        value.split_once(':').map_or(value, |(name, _)| name)
    } else if id == "endpoints" {
        value.trim()
    } else {
        value
    }
}

/// Translates one of clap's errors.
pub fn failure(error: &clap::Error) -> Failure {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.join(" "),
        _ => String::new(),
    };
    let argument = text(ContextKind::InvalidArg);
    let value = text(ContextKind::InvalidValue);
    // clap's text includes the flag's value. Keep only the name.
    let flag = argument.split([' ', '=', '[']).next().unwrap_or_default();
    let subcommand = text(ContextKind::InvalidSubcommand);
    let shown = match error.kind() {
        ErrorKind::UnknownArgument if flag.starts_with("--") => format!("unknown flag: {flag}"),
        ErrorKind::UnknownArgument if !flag.starts_with('-') => {
            format!("unexpected argument {}", go::quoted(&argument))
        }
        ErrorKind::UnknownArgument => {
            let letter = argument.trim_start_matches('-').chars().next().unwrap_or('-');
            format!("unknown shorthand flag: '{letter}' in {argument}")
        }
        ErrorKind::InvalidSubcommand => {
            let name = go::quoted(&subcommand);
            format!("unknown command {name} for \"{}\"", Name::new().text())
        }
        ErrorKind::InvalidValue if value.is_empty() => format!("flag needs an argument: {flag}"),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let why = std::error::Error::source(error).map(|why| format!(": {why}"));
            let value = go::quoted(&value);
            format!("invalid argument {value} for \"{flag}\" flag{}", why.unwrap_or_default())
        }
        _ => {
            let text = error.render().to_string();
            text.trim_start_matches("error: ").trim_end().to_owned()
        }
    };
    // clap lists the most similar name last.
    let similar = text(ContextKind::SuggestedSubcommand) + &text(ContextKind::SuggestedArg);
    let advice = match similar.split_whitespace().next_back() {
        Some(name) => format!("Did you mean `{name}`?"),
        None => "--help shows the flags and arguments.".to_owned(),
    };
    Failure::Command { code: Code::Error as u8, text: shown, advice: Some(advice) }
}
