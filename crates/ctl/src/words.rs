//! Parses a line of `txn` or `watch -i` as a command, with etcdctl's quoting.
//!
//! A quote counts only around a whole word, so `{"a":1}` and `it's` need no escapes. etcdctl splits any
//! other line somehow, and stores `{"city":"New` for `{"city":"New York"}`. Here that is an error.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::Parser;

use crate::failure::Failure;
use crate::{args, flags, go};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a quote is not closed, or a word in double quotes has an invalid escape")]
    Unclosed,
    #[error("quotes must enclose a whole word, as in '{{\"city\":\"New York\"}}'")]
    PartlyQuoted,
}

/// Splits a line at white space. A word in double quotes has Go's escapes, and one in single quotes has none.
pub fn split(line: &str) -> Result<Vec<OsString>, Error> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let (word, after) = first_word(rest)?;
        if after.starts_with(|c: char| !c.is_ascii_whitespace()) {
            return Err(Error::PartlyQuoted);
        }
        words.push(OsString::from_vec(word));
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

fn first_word(text: &str) -> Result<(Vec<u8>, &str), Error> {
    if text.starts_with('"') {
        return go::unquoted(text).ok_or(Error::Unclosed);
    }
    if let Some(text) = text.strip_prefix('\'') {
        let (word, after) = text.split_once('\'').ok_or(Error::Unclosed)?;
        return Ok((word.into(), after));
    }
    // As in etcdctl, other white space, such as a no-break space, is a part of the word.
    let end = text.find(|c: char| c.is_ascii_whitespace()).unwrap_or(text.len());
    let (word, after) = text.split_at(end);
    for quote in ['"', '\''] {
        let is_open = |text: &str| text.matches(quote).count() % 2 == 1;
        if is_open(word) && is_open(after) {
            return Err(Error::PartlyQuoted);
        }
    }
    Ok((word.into(), after))
}

/// Parses words by the rules of the command line.
pub fn parse<P: Parser>(words: Vec<OsString>) -> Result<P, Failure> {
    let invalid = |error| args::failure(&error);
    let command = flags::with_values(P::command());
    let matches = command.try_get_matches_from(words).map_err(invalid)?;
    P::from_arg_matches(&matches).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_enclose_whole_words() {
        let line = "\tput \"a \\\"b\" 'c \"d' {\"e\":1} it's f\u{a0}g '' ";
        let expected = ["put", "a \"b", "c \"d", "{\"e\":1}", "it's", "f\u{a0}g", ""];
        assert_eq!(split(line), Ok(expected.map(OsString::from).to_vec()));
        assert_eq!(split(" "), Ok(Vec::new()));
    }

    #[test]
    fn no_other_line_is_split() {
        for line in [r#"put "a"#, "put a 'b", r#"put "\y""#] {
            assert_eq!(split(line), Err(Error::Unclosed), "{line}");
        }
        for line in [r#"put {"a b"}"#, r#"put "a"b"#, "put 'a''b'", "del a='b c'"] {
            assert_eq!(split(line), Err(Error::PartlyQuoted), "{line}");
        }
    }
}
