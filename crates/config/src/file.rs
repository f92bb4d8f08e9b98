//! Reads `--config-file`, in YAML or JSON, as etcd does. Top-level keys are case-insensitive flag
//! names. Keys in sections (nested maps such as `client-transport-security`) are translated to
//! flag names. Unrecognized keys are collected for the `ignored` module, which decides whether the
//! member may start despite them.

use std::collections::BTreeMap;

use super::flag::CLIENT_ALLOWED_CN;
use super::flag_values::ITEM_END;
use super::ignored::{Cause, IgnoredSetting};
use super::table::{self, Flag, Form};
use super::yaml::{self, Map, Node, Stream, Value};
use super::{encoding, go, value};

/// The file's nested sections. Any other map is a type error.
const SECTIONS: &[&str] = &[
    "client-transport-security",
    "peer-transport-security",
    "socket-options",
    "discovery-config",
    "discovery-config.client",
    "discovery-config.client.secure",
    "discovery-config.client.auth",
    // Names of Go struct fields. In a file, etcd accepts a revocation list only through these.
    "clienttlsinfo",
    "peertlsinfo",
];

/// Keys in both TLS sections that share their flag's name.
const TLS_KEYS: &[&str] = &[
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "auto-tls",
];

/// etcd ignores or does not validate these flags in a file, so any value must be accepted.
const UNCHECKED: &[&str] =
    &["raft-read-timeout", "raft-write-timeout", "discovery-fallback", "v2-deprecation"];

/// Flags for which the empty string is a value. For all others it selects the default.
const MAY_BE_EMPTY: &[&str] = &["auth-token", "initial-cluster-token"];

/// Why the file was rejected. Where etcd has the same check, the text matches etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error("open {path}: {reason}")]
    Open { path: String, reason: String },
    #[error("{path}: {source}")]
    Encoding { path: String, source: encoding::Error },
    #[error(
        "{path}: line {line} has the invisible character U+{code:04X} in or around its key; retype \
         that line"
    )]
    Invisible { path: String, line: usize, code: u32 },
    #[error("error converting YAML to JSON: yaml: {0}")]
    Syntax(String),
    /// The top-level value is not a map.
    #[error(
        "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {0} into Go value of type embed.configYAML"
    )]
    NoMap(String),
    /// A value has the wrong type, such as a string instead of a number.
    #[error(
        "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {found} into Go struct field configYAML.Config.{key} of type {wanted}"
    )]
    Type {
        key: String,
        found: String,
        /// The Go name of the expected type.
        wanted: &'static str,
    },
    /// A value has the right type, but is invalid.
    #[error("unexpected error setting up {key}: {reason}")]
    Value { key: String, reason: String },
}

#[derive(Default)]
pub(super) struct Content {
    /// Keyed by flag name.
    pub settings: BTreeMap<&'static str, Setting>,
    pub ignored: Vec<IgnoredSetting>,
}

pub(super) struct Setting {
    /// The value in command-line syntax, except for [`ITEM_END`]. Already validated.
    pub text: String,
    /// The key as written, prefixed with its sections.
    name: String,
    priority: Priority,
}

/// Decides which key wins if several set the same flag; later variants win. The order ensures that
/// a key that etcd ignores never overrides a key that it reads.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Priority {
    OldName,
    TopLevel,
    Section,
}

pub(super) fn read(path: &str) -> Result<Content, FileError> {
    let bytes = std::fs::read(path)
        .map_err(|error| FileError::Open { path: path.to_owned(), reason: error.to_string() })?;
    let text = encoding::decode(&bytes)
        .map_err(|source| FileError::Encoding { path: path.to_owned(), source })?;
    reject_invisible_keys(path, &text)?;
    let stream = yaml::parse(&text).map_err(FileError::Syntax)?;
    let mut content = Content::default();
    let Some((first, later)) = stream.documents.split_first() else { return Ok(content) };
    match &first.value {
        Value::Null => {}
        Value::Map(map) => content.read_section("", map, &stream)?,
        other => return Err(FileError::NoMap(describe_type(other))),
    }
    later.iter().for_each(|document| content.ignore("", document, Cause::LaterDocument, None));
    Ok(content)
}

/// Text that was copied from a web page can have no-break spaces. To YAML they are letters, so a key that
/// looks right would be unknown, and its setting ignored.
fn reject_invisible_keys(path: &str, text: &str) -> Result<(), FileError> {
    for (index, line) in text.lines().enumerate() {
        let (before_comment, _) = line.split_once('#').unwrap_or((line, ""));
        let (key, value) = before_comment.split_once(':').unwrap_or((before_comment, ""));
        let mut characters = key.chars().chain(value.chars().take(1));
        if let Some(c) = characters.find(|c| !c.is_ascii() && !go::is_printable(*c)) {
            let path = path.to_owned();
            return Err(FileError::Invisible { path, line: index + 1, code: c.into() });
        }
    }
    Ok(())
}

impl Content {
    fn read_section(&mut self, section: &str, map: &Map, stream: &Stream) -> Result<(), FileError> {
        for (key, node) in &map.replaced {
            self.ignore(&joined(section, key), node, Cause::ReplacedKey, None);
        }
        for (key, node) in &map.entries {
            let name = joined(section, key);
            let is_section = SECTIONS.contains(&name.to_lowercase().as_str());
            match (&node.value, find(&section.to_lowercase(), &key.to_lowercase())) {
                (Value::Null, _) => {}
                (Value::Map(map), _) if is_section => self.read_section(&name, map, stream)?,
                (other, _) if is_section => {
                    return Err(FileError::Type {
                        key: name,
                        found: describe_type(other),
                        wanted: "object",
                    });
                }
                (_, Some((flag, priority))) => match text(flag, &node.value) {
                    Ok(text) => self.set(flag, Setting { text, name, priority }),
                    Err(_) if priority == Priority::OldName || UNCHECKED.contains(&flag.name) => {
                        self.ignore(&name, node, Cause::InvalidValue, None);
                    }
                    Err(error) => return Err(error),
                },
                (_, None) => {
                    self.ignore(
                        &name,
                        node,
                        Cause::UnknownKey,
                        section.is_empty().then_some(stream),
                    );
                }
            }
        }
        Ok(())
    }

    fn set(&mut self, flag: &'static Flag, setting: Setting) {
        if setting.text.is_empty() && !MAY_BE_EMPTY.contains(&flag.name) {
            return;
        }
        let loser = match self.settings.get(flag.name) {
            Some(known) if known.priority > setting.priority => Some(setting),
            _ => self.settings.insert(flag.name, setting),
        };
        if let Some(Setting { name, text, .. }) = loser {
            self.ignored.push(IgnoredSetting { name, value: text, cause: Cause::ReplacedKey });
        }
    }

    /// Records every scalar in `node` as ignored.
    ///
    /// If `templates` is given, nodes that a YAML alias refers to are skipped: `x-tls: &tls {…}` is
    /// only a template, and takes effect where it is used. The exception is a map with `client` or
    /// `peer` in its name, such as the misspelled `peer-transport-securty: &tls {…}`, which was
    /// meant to take effect itself.
    fn ignore(&mut self, name: &str, node: &Node, cause: Cause, templates: Option<&Stream>) {
        let names_side = ["client", "peer"].iter().any(|side| name.to_lowercase().contains(side));
        let is_section = names_side && matches!(node.value, Value::Map(_));
        if !is_section && templates.is_some_and(|stream| stream.is_aliased(node)) {
            return;
        }
        let value = match &node.value {
            Value::Null => return,
            Value::Map(map) => {
                let replaced = map.replaced.iter().map(|(key, node)| (key, node));
                for (key, node) in map.entries.iter().chain(replaced) {
                    self.ignore(&joined(name, key), node, cause, templates);
                }
                return;
            }
            Value::List(items) => {
                return items.iter().for_each(|item| self.ignore(name, item, cause, templates));
            }
            Value::Bool(value) => value.to_string(),
            Value::Integer(value) => value.to_string(),
            Value::Float(value) => value.to_string(),
            Value::Text(value) => value.clone(),
        };
        self.ignored.push(IgnoredSetting { name: name.to_owned(), value, cause });
    }
}

fn joined(section: &str, key: &str) -> String {
    if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") }
}

/// Finds the flag for `key` in `section`. Both must be lowercase.
fn find(section: &str, key: &str) -> Option<(&'static Flag, Priority)> {
    const CLIENT: &str = "client-transport-security";
    const PEER: &str = "peer-transport-security";
    let name = match (section, key) {
        // etcd also reads this Go field name, as a map. Match it so that the map is rejected.
        ("", "hostwhitelist") => "host-whitelist".to_owned(),
        ("", _) => {
            let flag = table::find(key)?;
            let is_old = key.starts_with("experimental-");
            return Some((flag, if is_old { Priority::OldName } else { Priority::TopLevel }));
        }
        (CLIENT, "allowed-cn") => return Some((&CLIENT_ALLOWED_CN, Priority::Section)),
        (CLIENT, "allowed-hostname") => "client-cert-allowed-hostname".to_owned(),
        (CLIENT, "crl-file" | "client-crl-file") | ("clienttlsinfo", "crlfile") => {
            "client-crl-file".to_owned()
        }
        (CLIENT, _) if TLS_KEYS.contains(&key) => key.to_owned(),
        (PEER, "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        ("peertlsinfo", "crlfile") => "peer-crl-file".to_owned(),
        (PEER, _) => format!("peer-{key}"),
        ("socket-options", _) => format!("socket-{key}"),
        ("discovery-config.client.auth", "username") => "discovery-user".to_owned(),
        ("discovery-config.client.auth", "token") => return None,
        _ if section.starts_with("discovery-config") => format!("discovery-{key}"),
        _ => return None,
    };
    Some((table::find(&name)?, Priority::Section))
}

/// Converts a value to command-line syntax and validates it.
fn text(flag: &Flag, value: &Value) -> Result<String, FileError> {
    let key = || flag.name.to_owned();
    let type_error = |wanted| FileError::Type {
        key: key(),
        found: flag.shown(&describe_type(value)).to_owned(),
        wanted,
    };
    let text = match (flag.form, value) {
        (Form::Bool, Value::Bool(is_on)) => is_on.to_string(),
        (Form::Bool, _) => return Err(type_error("bool")),
        // etcd takes only numbers for these.
        (Form::Duration | Form::Seconds, Value::Text(text)) if go::parse_duration(text).is_ok() => {
            text.clone()
        }
        (Form::Count | Form::Seconds, Value::Integer(number @ 0..)) => number.to_string(),
        (Form::Count | Form::Seconds, _) => return Err(type_error("uint")),
        (Form::Number, Value::Integer(number)) => number.to_string(),
        (Form::Number, _) => return Err(type_error("int64")),
        (Form::Duration, Value::Integer(ns)) => format!("{ns}ns"),
        (Form::Duration, _) => return Err(type_error("time.Duration")),
        (Form::List, Value::List(items)) => {
            let item = |item: &Node| match &item.value {
                Value::Text(text) => Ok(format!("{text}{ITEM_END}")),
                Value::Null => Ok(ITEM_END.to_string()),
                _ => Err(type_error("[]string")),
            };
            items.iter().map(item).collect::<Result<_, _>>()?
        }
        (Form::List, _) => return Err(type_error("[]string")),
        (_, Value::Text(text)) if text.is_empty() => return Ok(String::new()),
        (_, Value::Text(text)) => text.clone(),
        _ => return Err(type_error("string")),
    };
    value::check(flag.form, &text).map_err(|reason| FileError::Value { key: key(), reason })?;
    Ok(text)
}

/// Describes a value's type as Go's JSON errors do.
fn describe_type(value: &Value) -> String {
    match value {
        Value::Text(_) => "string".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::List(_) => "array".to_owned(),
        Value::Integer(number) => format!("number {number}"),
        Value::Float(number) => format!("number {number}"),
        Value::Null | Value::Map(_) => "object".to_owned(),
    }
}
