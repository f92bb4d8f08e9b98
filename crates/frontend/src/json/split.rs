//! Splits a request body into JSON values as it arrives. `serde_json` cannot suspend in the middle
//! of a value, so this module counts brackets to find a value's end before it is parsed.

use bytes::{Buf, BytesMut};
use serde_core::de::IgnoredAny;

/// Maximum nesting depth of objects and arrays, as in Go's `encoding/json`.
const DEPTH_MAX: usize = 10_000;

/// An incomplete value is validated after every chunk up to this size. Beyond it, the value is
/// validated whenever it has doubled, which keeps the total cost linear.
const EAGER_BYTES_MAX: usize = 1 << 10;

/// Finds the end of the JSON value at the start of a buffer, keeping its scan state between chunks.
#[derive(Debug, Default)]
pub(crate) struct Splitter {
    scanned_bytes: usize,
    validated_bytes: usize,
    depth: usize,
    in_string: bool,
    in_escape: bool,
}

impl Splitter {
    /// Removes the first value from `buffer`, or returns `None` if it is incomplete. Whitespace
    /// between values is dropped. The caller may only append to `buffer` between calls.
    pub(crate) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<BytesMut>, String> {
        skip_whitespace(buffer);
        for (at, &byte) in buffer.iter().enumerate().skip(self.scanned_bytes) {
            match byte {
                _ if self.in_escape => self.in_escape = false,
                b'\\' if self.in_string => self.in_escape = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' if self.depth < DEPTH_MAX => self.depth += 1,
                b'{' | b'[' => return Err(malformed("exceeded max depth")),
                _ if self.depth == 0 => return Err(malformed("expected an object")),
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' => {
                    *self = Splitter::default();
                    let value = buffer.split_to(at + 1);
                    skip_whitespace(buffer);
                    return Ok(Some(value));
                }
                _ => {}
            }
        }
        self.scanned_bytes = buffer.len();
        // Check the incomplete value's syntax too. The brackets of a malformed value may never
        // balance, and the client would wait forever for its error.
        if buffer.len() <= EAGER_BYTES_MAX || buffer.len() >= 2 * self.validated_bytes {
            self.validated_bytes = buffer.len();
            validate_prefix(buffer)?;
        }
        Ok(None)
    }
}

fn skip_whitespace(buffer: &mut BytesMut) {
    buffer.advance(buffer.iter().take_while(|byte| b" \t\r\n".contains(byte)).count());
}

/// Fails if no further input can turn `prefix` into valid JSON.
pub(crate) fn validate_prefix(prefix: &[u8]) -> Result<(), String> {
    // `serde_json` reports a truncated number such as `1e` as invalid rather than incomplete.
    let end = prefix.iter().rposition(|byte| !b"+-.eE".contains(byte)).map_or(0, |at| at + 1);
    match serde_json::from_slice::<IgnoredAny>(&prefix[..end]) {
        Err(error) if !error.is_eof() => Err(malformed(error)),
        _ => Ok(()),
    }
}

pub(super) fn malformed(reason: impl std::fmt::Display) -> String {
    format!("invalid JSON request: {reason}")
}
