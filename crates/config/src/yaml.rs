//! Parses YAML into the values that etcd sees. It knows nothing about flags.
//!
//! etcd reads YAML 1.1 with `go.yaml.in/yaml/v2` and converts it to JSON. That package and our
//! parser are both ports of libyaml, so they accept the same syntax. This module adds the Go
//! package's rules for values:
//!
//! ```text
//! yes, On, n           booleans
//! 010, 0b11, 1_000     integers
//! 8.589934592e+09      an integer, because JSON prints it as one
//! a duplicate key      the last value wins
//! <<: *a, <<: [*a, *b] merges maps; overrides the keys above it, and `a` overrides `b`
//! ```

use std::collections::{BTreeMap, BTreeSet};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use libyaml_safer::{EventData as Event, Parser, ScalarStyle};

use super::value;

/// Maximum nesting of lists and maps, after aliases are expanded. Bounds every recursion over a
/// [`Node`].
const DEPTH_MAX: usize = 64;

/// Memory limit for all alias expansions. Nine lines of aliases can expand to a billion nodes.
const EXPANDED_BYTES_MAX: usize = 16 << 20;

/// The prefix that `!!` abbreviates.
const STANDARD_TAGS: &str = "tag:yaml.org,2002:";

#[derive(Debug, Default)]
pub(super) struct Stream {
    pub documents: Vec<Node>,
    /// The anchors that an alias refers to.
    aliased: BTreeSet<usize>,
}

impl Stream {
    pub fn is_aliased(&self, node: &Node) -> bool {
        self.aliased.contains(&node.anchor)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub value: Value,
    /// The ID of the node's anchor, or 0. Names are not unique, so they cannot serve as IDs.
    anchor: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    Bool(bool),
    Integer(i128),
    /// Has a fraction, or is too large for an integer.
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Map {
    /// Sorted by key, which is the order in which etcd applies them.
    pub entries: BTreeMap<String, Node>,
    /// Entries that were written in this map and then overridden by a later line. Entries that came
    /// from a `<<` merge are not listed when overridden.
    pub replaced: Vec<(String, Node)>,
}

/// Parses all documents in `text`. Fails on invalid syntax or excessive alias expansion.
pub(super) fn parse(text: &str) -> Result<Stream, String> {
    // The parser panics if a block scalar or an escape reaches the end of its input.
    let text = if text.ends_with('\n') { text.to_owned() } else { format!("{text}\n") };
    let mut parser = Parser::new();
    parser.set_input(text.as_bytes());
    let mut loader = Loader {
        parser,
        anchors: BTreeMap::new(),
        anchor_count: 0,
        expanded_bytes: 0,
        stream: Stream::default(),
    };
    loop {
        match loader.next()? {
            Event::StreamEnd => return Ok(loader.stream),
            Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. } => {
            }
            event => {
                let document = loader.node(event, 0)?;
                loader.stream.documents.push(document);
            }
        }
    }
}

struct Loader<'a> {
    parser: Parser<&'a [u8]>,
    /// The latest complete node with each anchor name.
    anchors: BTreeMap<String, Node>,
    anchor_count: usize,
    expanded_bytes: usize,
    stream: Stream,
}

impl Loader<'_> {
    fn next(&mut self) -> Result<Event, String> {
        self.parser.parse().map(|event| event.data).map_err(|error| error.to_string())
    }

    fn node(&mut self, event: Event, depth: usize) -> Result<Node, String> {
        check_depth(depth)?;
        let (value, anchor) = match event {
            Event::Scalar { value, style, anchor, tag, .. } => (scalar(value, style, tag)?, anchor),
            Event::SequenceStart { anchor, .. } => (Value::List(self.list(depth + 1)?), anchor),
            Event::MappingStart { anchor, .. } => (Value::Map(self.map(depth + 1)?), anchor),
            Event::Alias { anchor } => (self.expand(&anchor, depth)?, None),
            _ => return Err("did not find expected node content".to_owned()),
        };
        let Some(name) = anchor else { return Ok(Node { value, anchor: 0 }) };
        self.anchor_count += 1;
        let node = Node { value, anchor: self.anchor_count };
        self.anchors.insert(name, node.clone());
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, String> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd => return Ok(items),
                event => items.push(self.node(event, depth)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Map, String> {
        let mut map = Map::default();
        // The keys whose current value was written in this map, not merged in with `<<`.
        let mut own = BTreeSet::new();
        loop {
            let event = self.next()?;
            let is_merge = match &event {
                Event::MappingEnd => return Ok(map),
                Event::Scalar { value, style, tag, .. } if value == "<<" => match tag {
                    Some(tag) => tag.strip_prefix(STANDARD_TAGS) == Some("merge"),
                    None => *style == ScalarStyle::Plain,
                },
                _ => false,
            };
            let key = self.node(event, depth)?.value;
            let event = self.next()?;
            let node = self.node(event, depth)?;
            let entries = if is_merge {
                merged(node, &mut map.replaced)?
            } else {
                BTreeMap::from([(key_text(key)?, node)])
            };
            for (key, node) in entries {
                let was_own = if is_merge { own.remove(&key) } else { !own.insert(key.clone()) };
                let old = map.entries.insert(key.clone(), node);
                if was_own && let Some(old) = old {
                    map.replaced.push((key, old));
                }
            }
        }
    }

    fn expand(&mut self, name: &str, depth: usize) -> Result<Value, String> {
        let unknown = || format!("anchor '{name}' is unknown, or its value contains itself");
        let Node { value, anchor } = self.anchors.get(name).ok_or_else(unknown)?;
        self.expanded_bytes += size_bytes(value, depth)?;
        if self.expanded_bytes > EXPANDED_BYTES_MAX {
            return Err("document contains excessive aliasing".to_owned());
        }
        self.stream.aliased.insert(*anchor);
        Ok(value.clone())
    }
}

fn check_depth(depth: usize) -> Result<(), String> {
    if depth > DEPTH_MAX { Err(format!("exceeded max depth of {DEPTH_MAX}")) } else { Ok(()) }
}

/// Estimates the memory for a copy of `value`. Fails if it would be nested too deeply at `depth`.
fn size_bytes(value: &Value, depth: usize) -> Result<usize, String> {
    check_depth(depth)?;
    let child = |key: &str, node: &Node| Ok(key.len() + size_bytes(&node.value, depth + 1)?);
    let content: Result<usize, String> = match value {
        Value::Text(text) => Ok(text.len()),
        Value::List(items) => items.iter().map(|item| child("", item)).sum(),
        Value::Map(map) => {
            let replaced = map.replaced.iter().map(|(key, node)| (key, node));
            map.entries.iter().chain(replaced).map(|(key, node)| child(key, node)).sum()
        }
        _ => Ok(0),
    };
    Ok(size_of::<Node>() + content?)
}

/// Returns the entries that `<<: node` merges in, and appends their overridden entries to
/// `replaced`.
fn merged(
    node: Node,
    replaced: &mut Vec<(String, Node)>,
) -> Result<BTreeMap<String, Node>, String> {
    let sources = match node.value {
        Value::List(items) => items,
        _ => vec![node],
    };
    let mut entries = BTreeMap::new();
    for source in sources.into_iter().rev() {
        let Value::Map(map) = source.value else {
            return Err("map merge requires map or sequence of maps as the value".to_owned());
        };
        entries.extend(map.entries);
        replaced.extend(map.replaced);
    }
    Ok(entries)
}

fn key_text(key: Value) -> Result<String, String> {
    match key {
        Value::Text(text) => Ok(text),
        Value::Bool(key) => Ok(key.to_string()),
        Value::Integer(key) => Ok(key.to_string()),
        Value::Float(key) => Ok(key.to_string()),
        Value::Null | Value::List(_) | Value::Map(_) => Err("invalid map key".to_owned()),
    }
}

/// Converts a scalar to a value. Errors omit its text, which may be a password.
fn scalar(text: String, style: ScalarStyle, tag: Option<String>) -> Result<Value, String> {
    let Some(tag) = tag else {
        return Ok(if style == ScalarStyle::Plain { plain(&text) } else { Value::Text(text) });
    };
    let tag = tag.strip_prefix(STANDARD_TAGS).unwrap_or_default();
    match (tag, plain(&text)) {
        ("null", value @ Value::Null)
        | ("bool", value @ Value::Bool(_))
        | ("int" | "float", value @ Value::Integer(_))
        | ("float", value @ Value::Float(_)) => Ok(value),
        ("null" | "bool" | "int" | "float", _) => {
            Err(format!("cannot decode a value as a !!{tag}"))
        }
        ("binary", _) => {
            let bytes = BASE64_STANDARD.decode(text.replace(['\n', '\r'], "")).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            text.map(Value::Text).ok_or("!!binary value contains invalid base64 data".to_owned())
        }
        _ => Ok(Value::Text(text)),
    }
}

/// Resolves the type of an unquoted scalar.
fn plain(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => {
            Value::Bool(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => {
            Value::Bool(false)
        }
        _ => number(text).unwrap_or_else(|| Value::Text(text.to_owned())),
    }
}

fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let digits = text.replace('_', "");
    let signed = value::number(&digits).map(i128::from);
    if let Ok(integer) = signed.or_else(|_| value::count(&digits).map(i128::from)) {
        return Some(Value::Integer(integer));
    }
    let float = digits.parse().ok().filter(|float: &f64| float.is_finite())?;
    // Go's JSON encoder switches to exponent notation at 1e21.
    let is_integer = float.fract() == 0.0 && float.abs() < 1e21;
    Some(if is_integer { Value::Integer(float as i128) } else { Value::Float(float) })
}
