//! Reports invalid command lines in etcdctl's wording. That is also why commands take their
//! positional arguments as a list of `words`, and count them themselves.

use std::path::Path;

use clap::Args;
use clap::error::{ContextKind, ContextValue, ErrorKind};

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
