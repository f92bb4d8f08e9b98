//! Human-readable output: values as text, indented JSON or hexadecimal, and line diffs between two
//! values.

use std::io::IsTerminal as _;
use std::sync::OnceLock;

use cored_proto::mvccpb::{Event, KeyValue};
use serde_json::Value;

use crate::go;
use crate::watch::is_delete;

/// Unchanged lines of context around a change.
const CONTEXT_LINES: usize = 2;
/// Larger values are not diffed line by line, because the cost is quadratic.
const LINES_MAX: usize = 2000;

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
    match IS_ON.get_or_init(is_on) {
        true => format!("\x1b[{}m{text}\x1b[0m", colour as u8),
        false => text.to_owned(),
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
    let json = text.trim_start().starts_with(['{', '[']).then(|| serde_json::from_str(text));
    match json {
        Some(Ok(json @ (Value::Object(_) | Value::Array(_)))) => format!("{json:#}"),
        _ => text.to_owned(),
    }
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
    let (new, old) = (event.kv.clone().unwrap_or_default(), event.prev_kv.as_ref());
    let revision = new.mod_revision;
    let what = match old {
        _ if is_delete(event) => "deleted",
        None => "created",
        Some(_) => "changed",
    };
    let now = (!is_delete(event)).then_some(&new.value[..]);
    let lines = compared(old.map(|old| &old.value[..]), now);
    format!("{} {what} in revision {revision}\n{lines}", key(&new.key))
}

/// Formats a line diff with `-` and `+` markers and context.
pub fn compared(old: Option<&[u8]>, new: Option<&[u8]>) -> String {
    let (old, new) = (old.map(readable), new.map(readable));
    let lines = |text: &Option<String>| -> Vec<String> {
        text.iter().flat_map(|text| text.split('\n').map(str::to_owned)).collect()
    };
    let marked = differences(&lines(&old), &lines(&new));
    let is_changed = |at: usize| marked.get(at).is_some_and(|(mark, _)| *mark != ' ');
    let mut out = String::new();
    let mut is_left_out = false;
    for (at, (mark, line)) in marked.iter().enumerate() {
        let is_near = (at.saturating_sub(CONTEXT_LINES)..=at + CONTEXT_LINES).any(is_changed);
        if !is_near {
            if !std::mem::replace(&mut is_left_out, true) {
                out += "  …\n";
            }
            continue;
        }
        is_left_out = false;
        let line = format!("{mark} {line}");
        out += &match mark {
            '-' => paint(Colour::Red, &line),
            '+' => paint(Colour::Green, &line),
            _ => line,
        };
        out.push('\n');
    }
    out
}

/// Computes a minimal diff: `-` for lines only in `old`, `+` for lines only in `new`, and a space
/// for common lines.
fn differences(old: &[String], new: &[String]) -> Vec<(char, String)> {
    let same = |(a, b): &(&String, &String)| a == b;
    let before = old.iter().zip(new).take_while(same).count();
    let (head, old, new) = (&old[..before], &old[before..], &new[before..]);
    let behind = old.iter().rev().zip(new.iter().rev()).take_while(same).count();
    let (old, tail) = old.split_at(old.len() - behind);
    let new = &new[..new.len() - behind];
    let mark = |mark: char, lines: &[String]| -> Vec<(char, String)> {
        lines.iter().map(|line| (mark, line.clone())).collect()
    };
    let mut marked = mark(' ', head);
    if old.len().max(new.len()) > LINES_MAX {
        marked.extend(mark('-', old));
        marked.extend(mark('+', new));
    } else {
        // `common[i][j]` is the length of the longest common subsequence of `old[i..]` and
        // `new[j..]`.
        let mut common = vec![vec![0_u16; new.len() + 1]; old.len() + 1];
        for (i, a) in old.iter().enumerate().rev() {
            for (j, b) in new.iter().enumerate().rev() {
                common[i][j] = match a == b {
                    true => common[i + 1][j + 1] + 1,
                    false => common[i + 1][j].max(common[i][j + 1]),
                };
            }
        }
        let (mut i, mut j) = (0, 0);
        while i < old.len() || j < new.len() {
            if i < old.len() && j < new.len() && old[i] == new[j] {
                marked.push((' ', old[i].clone()));
                (i, j) = (i + 1, j + 1);
            } else if j == new.len() || i < old.len() && common[i + 1][j] >= common[i][j + 1] {
                marked.push(('-', old[i].clone()));
                i += 1;
            } else {
                marked.push(('+', new[j].clone()));
                j += 1;
            }
        }
    }
    marked.extend(mark(' ', tail));
    marked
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
    }
}
