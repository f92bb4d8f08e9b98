//! Finds the blocks of a PEM file. It does not decode them.
//!
//! PEM parsers skip every line that they do not recognize. A byte order mark, an indentation or a missing
//! line feed between two joined files therefore hides a whole block, and with it a CA or a list of revoked
//! certificates. This module accepts those forms, and fails on any other trace of a block.

use cored_config::encoding;

/// A block in the form that parsers expect.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    /// Such as `CERTIFICATE`.
    pub label: String,
    /// The number of its first line, from 1.
    pub line: usize,
    body: String,
}

impl Block {
    /// The block's text, with `label` in place of its own.
    pub fn text_as(&self, label: &str) -> String {
        format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", self.body)
    }
}

/// Why the blocks of a file cannot be told apart.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Encoding(#[from] encoding::Error),
    #[error("the PEM block that begins in line {0} has no matching END line")]
    Unfinished(usize),
    #[error("line {0} belongs to a PEM block that has no intact BEGIN line")]
    Stray(usize),
}

/// Returns all blocks of `file`. Other text is skipped, and so are lines that start with `#`.
pub fn blocks(file: &[u8]) -> Result<Vec<Block>, Error> {
    let text = match encoding::decode(file) {
        // The text between the blocks may be in any 8-bit encoding.
        Err(encoding::Error::Utf8 { .. }) => {
            encoding::decode(String::from_utf8_lossy(file).as_bytes())?
        }
        decoded => decoded?,
    };
    let mut found = Vec::new();
    let mut open: Option<Block> = None;
    for (number, line) in lines(&text) {
        let label = |marker| line.strip_prefix(marker)?.strip_suffix("-----");
        match &mut open {
            Some(block) if label("-----END ") == Some(block.label.as_str()) => {
                found.extend(open.take());
            }
            Some(block) if line.contains("-----") => return Err(Error::Unfinished(block.line)),
            Some(block) => block.body.extend([line, "\n"]),
            None if let Some(label) = label("-----BEGIN ") => {
                open = Some(Block { label: label.to_owned(), line: number, body: String::new() });
            }
            None if is_trace_of_block(line) => return Err(Error::Stray(number)),
            None => {}
        }
    }
    match open {
        Some(block) => Err(Error::Unfinished(block.line)),
        None => Ok(found),
    }
}

/// Rewrites `file` in the form that parsers expect.
pub fn normalized(file: &[u8]) -> Result<String, Error> {
    Ok(blocks(file)?.iter().map(|block| block.text_as(&block.label)).collect())
}

/// The trimmed lines with their numbers. What follows an END marker in its line is a line of its own.
fn lines(text: &str) -> Vec<(usize, &str)> {
    const END: &str = "-----END ";
    const DASHES: &str = "-----";
    let mut found = Vec::new();
    for (index, line) in text.lines().enumerate() {
        for mut line in line.split('\r').map(str::trim) {
            if let Some(label_len) = line.strip_prefix(END).and_then(|rest| rest.find(DASHES)) {
                let (marker, rest) = line.split_at(END.len() + label_len + DASHES.len());
                found.push((index + 1, marker));
                line = rest.trim_start();
            }
            if !line.is_empty() && !line.starts_with('#') {
                found.push((index + 1, line));
            }
        }
    }
    found
}

/// Also recognizes a marker whose hyphens a word processor has replaced.
fn is_trace_of_block(line: &str) -> bool {
    ["-BEGIN ", "--END ", "BEGIN CERTIFICATE", "BEGIN X509"].iter().any(|part| line.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    const SECOND: &str = "-----BEGIN X509 CRL-----\nBBBB\nCCCC\n-----END X509 CRL-----\n";

    #[test]
    fn a_file_has_the_same_blocks_however_it_was_saved_or_joined() {
        let clean = format!("{FIRST}{SECOND}");
        let utf16 = format!("\u{feff}{clean}");
        let commented: String = FIRST.lines().map(|line| format!("# {line}\n")).collect();
        for file in [
            clean.clone().into_bytes(),
            format!("\u{feff}{FIRST}\u{feff}{SECOND}").into_bytes(),
            format!("{}{SECOND}", FIRST.trim_end()).into_bytes(),
            format!("{}subject=CN=FRONTEND CA\n{SECOND}", FIRST.trim_end()).into_bytes(),
            format!("{commented}{clean}").into_bytes(),
            clean.replace('\n', "\r\n").into_bytes(),
            clean.replace('\n', "\r").into_bytes(),
            clean.replace('\n', " \n\t  ").into_bytes(),
            [b"caf\xe9\n", clean.as_bytes()].concat(),
            utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            assert_eq!(normalized(&file).as_ref(), Ok(&clean), "{}", file.escape_ascii());
        }
    }

    #[test]
    fn a_malformed_block_is_an_error() {
        let error = |second: &str| blocks(format!("{FIRST}{second}{FIRST}").as_bytes()).err();
        assert_eq!(error(&SECOND[..30]), Some(Error::Unfinished(4)));
        assert_eq!(error(&SECOND.replace("END X509 ", "END ")), Some(Error::Unfinished(4)));
        assert_eq!(error(&SECOND[1..]), Some(Error::Stray(4)));
        assert_eq!(error(&format!("#{SECOND}")), Some(Error::Stray(7)));
        assert_eq!(error(&FIRST.replace("-----", "—–")), Some(Error::Stray(4)));
        assert_eq!(error("0\x03\x01\0\x01"), Some(encoding::Error::Nul { line: 4 }.into()));
        assert_eq!(blocks(&FIRST.as_bytes()[..33]), Err(Error::Unfinished(1)));
    }
}
