//! Decodes text files as editors and shells save them. Notepad can start UTF-8 with a byte order mark,
//! and Windows PowerShell's `>` writes UTF-16. It knows nothing about what the text means.

pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// Why a file is not text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the file is in UTF-32; save it as UTF-8")]
    Utf32,
    #[error("the file starts as UTF-16, but the rest is not valid UTF-16; save it as UTF-8")]
    Utf16,
    #[error("line {line} is not valid UTF-8; save the file as UTF-8")]
    Utf8 { line: usize },
    #[error(
        "line {line} has a NUL byte, as if a part of the file were binary or in UTF-16; save all of it \
         as UTF-8"
    )]
    Nul { line: usize },
}

/// Decodes UTF-8 or UTF-16. Drops what is not a part of the text: byte order marks, of which a file that
/// was joined from several has one for each, and the Ctrl-Z or NUL with which some programs end a file.
pub fn decode(bytes: &[u8]) -> Result<String, Error> {
    Ok(decode_with_marks(bytes)?.replace(BYTE_ORDER_MARK, ""))
}

/// Like [`decode`], but returns the lines without their endings. They may contain a user's data, so only
/// the byte order marks that start a line are dropped.
pub fn lines(bytes: &[u8]) -> Result<Vec<String>, Error> {
    let text = decode_with_marks(bytes)?;
    let lines = text.lines().map(|line| line.trim_start_matches(BYTE_ORDER_MARK));
    Ok(lines.map(|line| line.trim_end_matches('\r').to_owned()).collect())
}

fn decode_with_marks(bytes: &[u8]) -> Result<String, Error> {
    // Without a mark, the first character shows the encoding, because it is ASCII (YAML 1.2, section 5.2).
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(Error::Utf32),
        [1..=255, 0, 0, 0, ..] | [0, 0, 0, 1..=255, ..] => return Err(Error::Utf32),
        [0xff, 0xfe, ..] | [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(error) => return Err(Error::Utf8 { line: line_at(bytes, error.valid_up_to()) }),
        },
    };
    let text = text.trim_end_matches(['\x1a', '\0']);
    match text.find('\0') {
        Some(at) => Err(Error::Nul { line: line_at(text.as_bytes(), at) }),
        None => Ok(text.to_owned()),
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Error> {
    let (pairs, []) = bytes.as_chunks() else { return Err(Error::Utf16) };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    let text = text.map_err(|_| Error::Utf16)?;
    // Lines that another program has appended in UTF-8 decode to other characters without an error. Their
    // last line feed gives them away, because it becomes a half of such a character.
    if bytes.ends_with(b"\n") && !text.ends_with('\n') { Err(Error::Utf16) } else { Ok(text) }
}

fn line_at(bytes: &[u8], at: usize) -> usize {
    bytes[..at].split(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn each_encoding_gives_the_same_text() {
        let text = "a: é\r\nb: 𝄞\r\n";
        for saved in [text, &format!("\u{feff}{text}"), "a: é\r\n\u{feff}b: 𝄞\r\n\x1a"] {
            let little = in_utf16(saved, u16::to_le_bytes);
            let big = in_utf16(saved, u16::to_be_bytes);
            for bytes in [saved.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
    }

    #[test]
    fn a_line_loses_only_its_ending_and_a_leading_mark() {
        let found = lines("\u{feff} a\u{feff} \r\n\r\r\n\u{feff}b\r".as_bytes()).expect("text");
        assert_eq!(found, [" a\u{feff} ", "", "b"]);
    }

    #[test]
    fn any_other_file_is_an_error_that_names_the_cause() {
        let little = in_utf16("\u{feff}a: 1\n", u16::to_le_bytes);
        let unmarked = in_utf16("b: 2\n", u16::to_le_bytes);
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0"), Err(Error::Utf32));
        assert_eq!(decode(b"a: 1\n# caf\xe9\n"), Err(Error::Utf8 { line: 2 }));
        assert_eq!(decode(&[&b"a: 1\n"[..], &unmarked].concat()), Err(Error::Nul { line: 2 }));
        for appended in ["b: 2\n", "b: 22\n"] {
            assert_eq!(decode(&[&little, appended.as_bytes()].concat()), Err(Error::Utf16));
        }
    }
}
