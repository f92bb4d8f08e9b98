//! Human-readable output: values as text, indented JSON or hexadecimal, and line diffs between two
//! values.

use std::io::IsTerminal as _;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use cored_proto::mvccpb::{Event, KeyValue};
use serde_json::Value;
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline};

use crate::event::is_delete;
use crate::go;

/// Unchanged lines of context around a change.
const CONTEXT_LINES: usize = 2;
/// Time limit for finding a minimal diff, which can take quadratic time. Lines not compared by then
/// are shown as replaced.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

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

/// Formats a key and its value on separate lines.
pub fn pair(kv: &KeyValue, is_value_only: bool) -> String {
    let value = readable(&kv.value);
    if is_value_only { format!("{value}\n") } else { format!("{}\n{value}\n", key(&kv.key)) }
}

/// Formats a key on one line.
pub fn key(key: &[u8]) -> String {
    match text(key) {
        Some(text) if !text.contains('\n') => paint(Colour::Cyan, text),
        _ => paint(Colour::Cyan, &go::quoted(key)),
    }
}

/// Formats a value as text, indented JSON or hexadecimal.
pub fn readable(value: &[u8]) -> String {
    let Some(text) = text(value) else {
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        return format!("{hex} ({} bytes)", value.len());
    };
    // Leave JSON scalars unchanged.
    if text.trim_start().starts_with(['{', '['])
        && let Ok(json @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str(text)
    {
        return format!("{json:#}");
    }
    text.to_owned()
}

/// Returns the bytes as text if they are UTF-8 without terminal control characters.
fn text(bytes: &[u8]) -> Option<&str> {
    let is_plain = |c: char| !c.is_control() || matches!(c, '\n' | '\t' | '\r');
    std::str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_plain))
}

/// Escapes terminal control characters, in Go's syntax.
pub fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => plain.push(c),
            c if c.is_control() => plain += &format!("\\x{:02x}", u32::from(c)),
            c => plain.push(c),
        }
    }
    plain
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
    // Indenting JSON drops spaces, duplicate fields and the last digits of long numbers.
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
                out += "  …\n";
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_readable() {
        assert_eq!(readable(b"two\nlines"), "two\nlines");
        assert_eq!(readable(b"{\"a\":[1]}"), "{\n  \"a\": [\n    1\n  ]\n}");
        assert_eq!(readable(b"{not json"), "{not json");
        assert_eq!(readable(b"17"), "17");
        assert_eq!(readable(b"\x1b[31m"), "1b5b33316d (5 bytes)");
        assert_eq!(readable(b"\xff\0"), "ff00 (2 bytes)");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            plain("ann\x1b]0;x\x07\r\u{9b}2J\n\té\n"),
            "ann\\x1b]0;x\\x07\\x0d\\x9b2J\n\té\n"
        );
    }

    #[test]
    fn changed_lines_are_marked() {
        let (old, new) = (b"1\n2\n3\n4\n5\n6\n7\n8", b"1\n2\n3\n4\n5\nsix\n7\n8");
        assert_eq!(compared(Some(old), Some(new)), "  …\n  4\n  5\n- 6\n+ six\n  7\n  8\n");
        assert_eq!(compared(Some(b"a\nb\nc"), Some(b"b\nc\nd")), "- a\n  b\n  c\n+ d\n");
        assert_eq!(compared(None, Some(b"{\"a\":1}")), "+ {\n+   \"a\": 1\n+ }\n");
        assert_eq!(compared(Some(b"a"), None), "- a\n");
        assert_eq!(compared(Some(b"[1]"), Some(b"[ 1]")), "- \"[1]\"\n+ \"[ 1]\"\n");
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
