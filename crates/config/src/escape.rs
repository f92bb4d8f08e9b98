//! Escapes untrusted text for a terminal or a log.
//!
//! A client chooses its keys and names. Printed as they are, they could clear the screen, reverse the
//! text around them, or pose as a line of their own. Each output therefore passes all that it writes
//! through one of these functions. Backslashes are kept, so escaping twice changes nothing.

use std::fmt::Write as _;

use super::go::{self, is_printable};

/// Escapes control characters and invisible ones in Go's syntax, except for line feeds and tabs.
pub fn lines(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => escaped.push(c),
            c if is_printable(c) => escaped.push(c),
            c if c.is_control() => escaped += &format!("\\x{:02x}", u32::from(c)),
            c => escaped += go::quoted(c.to_string()).trim_matches('"'),
        }
    }
    escaped
}

/// Like [`lines`], for text that must stay on its line.
pub fn one_line(text: &str) -> String {
    lines(text).replace('\n', "\\n").replace('\t', "\\t")
}

/// Escapes the unprintable characters that JSON allows in a string, such as U+009B, which starts a
/// terminal's command. The result has the same value as `json`.
pub fn json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        // Below the space, valid JSON has only the white space between its tokens.
        if c < ' ' || is_printable(c) {
            escaped.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            write!(escaped, "\\u{unit:04x}").expect("a String grows");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn control_characters_and_invisible_ones_are_escaped() {
        let text = "ann\x1b]0;x\x07\r\u{9b}2J\n\té\u{2028}\u{202e}";
        assert_eq!(lines(text), "ann\\x1b]0;x\\x07\\x0d\\x9b2J\n\té\\u2028\\u202e");
        assert_eq!(one_line(text), r"ann\x1b]0;x\x07\x0d\x9b2J\n\té\u2028\u202e");
        assert_eq!(one_line(&one_line(text)), one_line(text));
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = Value::from("é\x1b\x7f\u{9b}\u{202e}\u{e0001}");
        let escaped = json(&format!("{value}\n"));
        assert_eq!(escaped, "\"é\\u001b\\u007f\\u009b\\u202e\\udb40\\udc01\"\n");
        assert_eq!(escaped.parse::<Value>().expect("JSON"), value);
    }
}
