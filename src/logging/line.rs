//! A log line, and its text in each format.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use cored_config::escape;
use cored_os::timestamp;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};

#[derive(Clone, Copy)]
pub enum Format {
    Json,
    Console,
    Plain,
}

pub struct Line {
    pub level: cored_config::Level,
    pub since_1970_us: u64,
    pub caller: String,
    message: String,
    pub fields: Map<String, Value>,
}

impl Line {
    pub fn new(level: cored_config::Level, message: &str) -> Line {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Line {
            level,
            since_1970_us: u64::try_from(since_1970.as_micros()).unwrap_or(0),
            caller: concat!("logging/line.rs:", line!()).to_owned(),
            message: message.to_owned(),
            fields: Map::new(),
        }
    }

    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        let value = value.into();
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            // etcd's field names use dashes, which Rust identifiers cannot contain.
            (name, value) => drop(self.fields.insert(name.replace('_', "-"), value)),
        }
    }

    /// Records how many lines were dropped before this one.
    pub fn left_out(&mut self, count: u64) {
        if count > 0 {
            self.fields.insert("left-out".to_owned(), count.into());
        }
    }

    /// The rate-limiting key: the message and the member it names.
    pub fn kind(&self) -> String {
        let member = self.fields.get("member").and_then(Value::as_str).unwrap_or_default();
        format!("{}\0{member}", self.message)
    }

    /// One line, with its line feed. The message and the fields may have any text from a client.
    pub fn text(&self, form: Format) -> String {
        let line = match form {
            Format::Json => escape::json(&self.json()),
            Format::Console => escape::json(&self.console()),
            Format::Plain => escape::one_line(&self.plain()),
        };
        line + "\n"
    }

    fn json(&self) -> String {
        let mut line = Map::new();
        line.insert("level".into(), self.level().into());
        line.insert("ts".into(), timestamp(self.since_1970_us).into());
        line.insert("caller".into(), self.caller.as_str().into());
        line.insert("msg".into(), self.message.as_str().into());
        line.extend(self.fields.iter().map(|(key, value)| (key.clone(), value.clone())));
        Value::Object(line).to_string()
    }

    fn console(&self) -> String {
        let ts = timestamp(self.since_1970_us);
        let level = self.level();
        let mut line = format!("{ts}\t{level}\t{}\t{}", self.caller, self.message());
        if !self.fields.is_empty() {
            let fields = self.fields.iter();
            let fields =
                fields.map(|(key, value)| format!("{}: {value}", Value::from(key.as_str())));
            line.push_str(&format!("\t{{{}}}", fields.collect::<Vec<_>>().join(", ")));
        }
        line
    }

    fn plain(&self) -> String {
        let level = if self.level == cored_config::Level::Warn { "warning" } else { self.level() };
        let mut line = format!("{level}: {}", self.message());
        let fields = self.fields.iter().map(|(key, value)| match value {
            Value::String(text) => format!("{key}: {text}"),
            value => format!("{key}: {value}"),
        });
        if !self.fields.is_empty() {
            line.push_str(&format!(" ({})", fields.collect::<Vec<_>>().join(", ")));
        }
        line
    }

    /// The message on a single line.
    fn message(&self) -> String {
        escape::one_line(&self.message.replace(['\n', '\r', '\t'], " "))
    }

    fn level(&self) -> &'static str {
        match self.level {
            cored_config::Level::Debug => "debug",
            cored_config::Level::Info => "info",
            cored_config::Level::Warn => "warn",
            cored_config::Level::Error => "error",
            cored_config::Level::Fatal => "fatal",
        }
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(message: &str, fields: &Map<String, Value>) -> Line {
        let (since_1970_us, caller) = (1_795_534_069_136_753, "cores/mod.rs:7".to_owned());
        let line = Line::new(cored_config::Level::Info, message);
        Line { since_1970_us, caller, fields: fields.clone(), ..line }
    }

    #[test]
    fn lines_have_zaps_form() {
        let mut fields = Map::new();
        fields.insert("data-dir".into(), "/a \"b\"".into());
        fields.insert("cores".into(), 2.into());
        assert_eq!(
            line("hello\nyou", &fields).text(Format::Json),
            "{\"level\":\"info\",\"ts\":\"2026-11-24T15:27:49.136753Z\",\
             \"caller\":\"cores/mod.rs:7\",\"msg\":\"hello\\nyou\",\
             \"data-dir\":\"/a \\\"b\\\"\",\"cores\":2}\n"
        );
        assert_eq!(
            line("hello\nyou", &fields).text(Format::Console),
            "2026-11-24T15:27:49.136753Z\tinfo\tcores/mod.rs:7\thello you\t\
             {\"data-dir\": \"/a \\\"b\\\"\", \"cores\": 2}\n"
        );
        assert_eq!(
            line("hello\nyou", &fields).text(Format::Plain),
            "info: hello you (data-dir: /a \"b\", cores: 2)\n"
        );
    }

    #[test]
    fn no_format_passes_on_a_control_character() {
        let text = "a\x1b[2J\n\r\x7f\u{9b}\u{202e}";
        let fields = Map::from_iter([("user".to_owned(), text.into())]);
        for form in [Format::Json, Format::Console, Format::Plain] {
            let line = line(text, &fields).text(form);
            let line = line.strip_suffix('\n').expect("a line feed");
            assert!(line.chars().all(|c| matches!(c, '\t' | ' '..='~')), "{line:?}");
        }
    }

    #[test]
    fn dates_are_right_around_leap_days_and_centuries() {
        let table = [
            (0, "1970-01-01"),
            (951_782_400, "2000-02-29"),
            (951_868_800, "2000-03-01"),
            (1_709_164_800, "2024-02-29"),
            (4_107_542_400, "2100-03-01"),
            (1_798_761_599, "2026-12-31"),
            (u64::MAX / 1_000_000, "9999-12-31"),
        ];
        for (seconds, day) in table {
            assert_eq!(&timestamp(seconds * 1_000_000)[..10], day);
        }
    }
}
