//! Human-readable output: values as text, indented JSON or hexadecimal, and line diffs between two
//! values.
//!
//! Any client can choose a key or a value, so neither may pose as the text around it. A key is one
//! word or is quoted. The lines of a value are indented or marked. Invisible characters are escaped.

use std::io::IsTerminal as _;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use cored_proto::mvccpb::{Event, KeyValue};
use serde_json::Value;
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline};

use crate::event::is_delete;
use crate::go::{self, is_printable};

/// Unchanged lines of context around a change.
const CONTEXT_LINES: usize = 2;
/// Time limit for finding a minimal diff, which can take quadratic time. Lines not compared by then
/// are shown as replaced.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// Stands for a carriage return at the end of a line.
const CARRIAGE_RETURN: char = '␍';

/// ANSI colour codes.
#[derive(Clone, Copy)]
pub enum Colour {
    /// Removed lines.
    Red = 31,
    /// Added lines.
    Green = 32,
    /// Keys.
    Cyan = 36,
}

/// Colours `text` if stdout is a terminal and `NO_COLOR` is unset.
pub fn paint(colour: Colour, text: &str) -> String {
    static IS_ON: OnceLock<bool> = OnceLock::new();
    let is_on = || {
        let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        std::io::stdout().is_terminal() && !is_disabled
    };
    if *IS_ON.get_or_init(is_on) {
        format!("\x1b[{}m{text}\x1b[0m", colour as u8)
    } else {
        text.to_owned()
    }
}

/// Formats a key and its value on separate lines. A value with several lines is indented.
pub fn pair(kv: &KeyValue, is_value_only: bool) -> String {
    let value = readable(&kv.value);
    if is_value_only {
        return value + "\n";
    }
    let value = if value.contains('\n') { indented(&value) } else { value + "\n" };
    format!("{}\n{value}", key(&kv.key))
}

/// Formats a key as a coloured [`word`].
pub fn key(key: &[u8]) -> String {
    paint(Colour::Cyan, &word(key))
}

/// Formats a key or a name, in quotes unless it is one plain word. Parentheses are reserved for
/// placeholders such as `(default)`.
pub fn word(bytes: &[u8]) -> String {
    let is_plain = |c: char| is_printable(c) && !matches!(c, ' ' | '"' | '\\' | '(');
    match std::str::from_utf8(bytes) {
        Ok(text) if text.chars().all(is_plain) => text.to_owned(),
        _ => go::quoted(bytes),
    }
}

/// Formats a value as text or indented JSON, or else quoted or in hexadecimal, with its size.
pub fn readable(value: &[u8]) -> String {
    let size = value.len();
    let Ok(text) = std::str::from_utf8(value) else {
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        return format!("{hex} ({size} bytes)");
    };
    if !is_plain_text(text) {
        return format!("{} ({size} bytes)", go::quoted(text));
    }
    let text = expand_json(text).unwrap_or_else(|| text.to_owned());
    text.replace('\r', &CARRIAGE_RETURN.to_string())
}

/// Whether `text` is printable, with lines that end in LF or CRLF. `$(cat FILE)` drops the last LF.
fn is_plain_text(text: &str) -> bool {
    let is_plain = |c: char| (is_printable(c) && c != CARRIAGE_RETURN) || c == '\t';
    let mut lines = text.split('\n').map(|line| line.strip_suffix('\r').unwrap_or(line));
    // Text with this ending would pose as the encoding of another value.
    lines.all(|line| line.chars().all(is_plain)) && !text.ends_with(" bytes)")
}

/// Puts each item of compact JSON on its own line. Returns `None` for any other text, including JSON
/// that has its own layout.
///
/// This only inserts white space. Printing a parsed value would round numbers, rewrite escapes and
/// drop duplicate fields.
fn expand_json(text: &str) -> Option<String> {
    if !text.starts_with(['{', '[']) || serde_json::from_str::<Value>(text).is_err() {
        return None;
    }
    let new_line = |depth: usize| format!("\n{}", "  ".repeat(depth));
    let mut out = String::new();
    let mut depth = 0;
    let mut is_in_string = false;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if !is_in_string && matches!(c, '}' | ']') {
            depth -= 1;
            out += &new_line(depth);
        }
        out.push(c);
        match c {
            '"' => is_in_string = !is_in_string,
            '\\' => out.extend(chars.next()),
            _ if is_in_string => {}
            '{' | '[' if matches!(chars.peek(), Some('}' | ']')) => out.extend(chars.next()),
            '{' | '[' => {
                depth += 1;
                out += &new_line(depth);
            }
            ',' => out += &new_line(depth),
            ':' => out.push(' '),
            ' ' | '\t' | '\r' | '\n' if depth > 0 => return None,
            _ => {}
        }
    }
    Some(out)
}

/// Indents and terminates each line, so that none can pose as a headline.
pub fn indented(text: &str) -> String {
    text.split('\n').map(|line| format!("  {line}\n")).collect()
}

/// Formats an event as a headline and a diff.
pub fn change(event: &Event) -> String {
    let new = event.kv.clone().unwrap_or_default();
    let old = event.prev_kv.as_ref();
    let revision = new.mod_revision;
    let what = match old {
        _ if is_delete(event) => "deleted",
        None => "created",
        Some(_) => "changed",
    };
    let now = if is_delete(event) { None } else { Some(&new.value[..]) };
    let lines = compared(old.map(|old| &old.value[..]), now);
    format!("{} {what} in revision {revision}\n{lines}", key(&new.key))
}

/// Formats a line diff with `-` and `+` markers and context.
pub fn compared(old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    let mut texts = [old, new].map(|value| value.map(readable));
    // One byte order mark or no-break space would otherwise put a whole file on one line.
    let is_odd_file = |value: &[u8]| {
        str::from_utf8(value).is_ok_and(|text| text.contains('\n') && !is_plain_text(text))
    };
    let values = || old.into_iter().chain(new);
    if values().any(is_odd_file) && values().all(|value| str::from_utf8(value).is_ok()) {
        texts = [old, new].map(|value| value.map(quoted_lines));
    }
    // Compact JSON looks like the same JSON that was stored with indentation.
    if texts[0] == texts[1] && old != new {
        texts = [old, new].map(|value| value.map(go::quoted));
    }
    let [old, new] = texts;
    let [old, new] =
        [&old, &new].map(|text| text.iter().flat_map(|text| text.split('\n')).collect::<Vec<_>>());
    let deadline = Some(Instant::now() + DIFF_TIMEOUT);
    let diff = capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);
    let lines: Vec<_> = diff.iter().flat_map(|op| op.iter_changes(&old, &new)).collect();
    let is_changed = |at: usize| lines.get(at).is_some_and(|line| line.tag() != ChangeTag::Equal);
    let mut out = String::new();
    let mut is_left_out = false;
    for (at, line) in lines.iter().enumerate() {
        let is_near = (at.saturating_sub(CONTEXT_LINES)..=at + CONTEXT_LINES).any(is_changed);
        if !is_near {
            if !std::mem::replace(&mut is_left_out, true) {
                out += "… unchanged\n";
            }
            continue;
        }
        is_left_out = false;
        let text = format!("{} {}", line.tag(), line.value());
        out += &match line.tag() {
            ChangeTag::Delete => paint(Colour::Red, &text),
            ChangeTag::Insert => paint(Colour::Green, &text),
            ChangeTag::Equal => text,
        };
        out.push('\n');
    }
    out
}

fn quoted_lines(value: &[u8]) -> String {
    value.split_inclusive(|byte| *byte == b'\n').map(go::quoted).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_readable() {
        assert_eq!(readable(b"two\nlines"), "two\nlines");
        assert_eq!(readable(b"{\"a\":[1]}"), "{\n  \"a\": [\n    1\n  ]\n}");
        assert_eq!(readable(b"{not json"), "{not json");
        assert_eq!(readable(b"17"), "17");
        assert_eq!(readable(b"\xff\0"), "ff00 (2 bytes)");
    }

    #[test]
    fn json_keeps_every_token() {
        let stored = r#"{"n":100000000000000000001,"n":1.10,"\u0061":"\\\",: {","e":[{},[]]}"#;
        let shown = r#"{
  "n": 100000000000000000001,
  "n": 1.10,
  "\u0061": "\\\",: {",
  "e": [
    {},
    []
  ]
}"#;
        assert_eq!(readable(stored.as_bytes()), shown);
        assert_eq!(readable(b"[1]\n"), "[\n  1\n]\n");
        assert_eq!(readable(b"{\"a\":  1}"), "{\"a\":  1}");
    }

    #[test]
    fn stored_bytes_cannot_pose_as_other_text() {
        assert_eq!(word("app/é:1".as_bytes()), "app/é:1");
        for key in ["a\rb", "a\nb", "a\tb", "a\u{202e}b", "a deleted", "\"a\"", "(default)"] {
            assert_eq!(word(key.as_bytes()), go::quoted(key));
        }
        assert_eq!(readable(b"a\r\x1b[31m"), r#""a\r\x1b[31m" (7 bytes)"#);
        assert_eq!(readable("[\"\u{202e}\"]".as_bytes()), r#""[\"\u202e\"]" (7 bytes)"#);
        assert_eq!(readable(b"ff00 (2 bytes)"), r#""ff00 (2 bytes)" (14 bytes)"#);
        let kv = KeyValue { key: "a".into(), value: "1\nDELETE\nb".into(), ..<_>::default() };
        assert!(pair(&kv, false).ends_with("\n  1\n  DELETE\n  b\n"));
    }

    #[test]
    fn changed_lines_are_marked() {
        let old = b"1\n2\n3\n4\n5\n6\n7\n8";
        let new = b"1\n2\n3\n4\n5\nsix\n7\n8";
        assert_eq!(compared(Some(old), Some(new)), "… unchanged\n  4\n  5\n- 6\n+ six\n  7\n  8\n");
        assert_eq!(compared(Some(b"a\nb\nc"), Some(b"b\nc\nd")), "- a\n  b\n  c\n+ d\n");
        assert_eq!(compared(None, Some(b"{\"a\":1}")), "+ {\n+   \"a\": 1\n+ }\n");
        assert_eq!(compared(Some(b"a"), None), "- a\n");
        assert_eq!(compared(Some(b"[1]"), Some(b"[\n  1\n]")), "- \"[1]\"\n+ \"[\\n  1\\n]\"\n");
    }

    #[test]
    fn a_file_is_compared_by_lines_however_it_was_saved() {
        let diff = |old: &str, new: &str| compared(Some(old.as_bytes()), Some(new.as_bytes()));
        assert_eq!(diff("a\r\nb\r", "a\r\nc\r"), "  a␍\n- b␍\n+ c␍\n");
        assert_eq!(diff("a\nb", "a\r\nb"), "- a\n+ a␍\n  b\n");
        assert_eq!(diff("\u{feff}a\nb", "\u{feff}a\nc"), "  \"\\ufeffa\\n\"\n- \"b\"\n+ \"c\"\n");
        assert_eq!(readable("a␍".as_bytes()), "\"a␍\" (4 bytes)");
    }

    #[test]
    fn the_search_for_a_minimal_diff_of_large_values_is_cut_short() {
        let value = |period: u32| -> Vec<u8> {
            (0..200_000_u32).flat_map(|line| [b'a' + (line % period % 2) as u8, b'\n']).collect()
        };
        let diff = compared(Some(&value(3)), Some(&value(7)));
        // A minimal diff removes fewer than a third of the lines.
        assert!(diff.matches('-').count() > 100_000, "{}", diff.matches('-').count());
        assert_eq!(diff.matches('-').count(), diff.matches('+').count());
    }
}
