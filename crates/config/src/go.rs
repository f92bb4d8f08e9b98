//! Go's text formats, as etcd and its tools read and write them: quoted strings, durations and
//! numbers. Parse errors use Go's texts.

use std::num::{IntErrorKind, ParseIntError};
use std::time::Duration;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory as _};

/// The characters that have a short escape, each with its letter.
const ESCAPES: [(char, char); 9] = [
    ('"', '"'),
    ('\\', '\\'),
    ('\x07', 'a'),
    ('\x08', 'b'),
    ('\x0b', 'v'),
    ('\x0c', 'f'),
    ('\n', 'n'),
    ('\r', 'r'),
    ('\t', 't'),
];

/// Formats bytes like `%q`.
pub fn quoted(bytes: impl AsRef<[u8]>) -> String {
    let mut out = String::from('"');
    for chunk in bytes.as_ref().utf8_chunks() {
        for c in chunk.valid().chars() {
            match (ESCAPES.iter().find(|(plain, _)| *plain == c), u32::from(c)) {
                (Some((_, letter)), _) => out.extend(['\\', *letter]),
                _ if is_printable(c) => out.push(c),
                (_, code @ ..0x80) => out += &format!("\\x{code:02x}"),
                (_, code @ ..0x10000) => out += &format!("\\u{code:04x}"),
                (_, code) => out += &format!("\\U{code:08x}"),
            }
        }
        out.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    out + "\""
}

/// Go's `unicode.IsPrint`: letters, marks, numbers, punctuation, symbols and the ASCII space.
pub fn is_printable(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_control();
    }
    let group = c.general_category_group();
    !matches!(group, GeneralCategoryGroup::Separator | GeneralCategoryGroup::Other)
}

/// Parses a double-quoted or backquoted literal at the start of `text`, skipping whitespace.
/// Returns its value and the remaining text.
pub fn unquoted(text: &str) -> Option<(Vec<u8>, &str)> {
    let text = text.trim_start();
    if let Some(raw) = text.strip_prefix('`') {
        let (value, rest) = raw.split_once('`')?;
        return Some((value.into(), rest));
    }
    let mut rest = text.strip_prefix('"')?;
    let mut value = Vec::new();
    loop {
        let c = rest.chars().next()?;
        rest = &rest[c.len_utf8()..];
        match c {
            '"' => return Some((value, rest)),
            '\n' => return None,
            '\\' => {
                let escape = rest.chars().next()?;
                rest = &rest[escape.len_utf8()..];
                let digits = |len: usize, radix| u32::from_str_radix(rest.get(..len)?, radix).ok();
                let used = match escape {
                    'x' => {
                        value.push(u8::try_from(digits(2, 16)?).ok()?);
                        2
                    }
                    'u' | 'U' => {
                        let len = if escape == 'u' { 4 } else { 8 };
                        let c = char::from_u32(digits(len, 16)?)?;
                        value.extend(c.encode_utf8(&mut [0; 4]).as_bytes());
                        len
                    }
                    '0'..='7' => {
                        let first = escape.to_digit(8)? * 64;
                        value.push(u8::try_from(first + digits(2, 8)?).ok()?);
                        2
                    }
                    _ => {
                        value.push(ESCAPES.iter().find(|(_, letter)| *letter == escape)?.0 as u8);
                        0
                    }
                };
                rest = &rest[used..];
            }
            c => value.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Formats a duration, such as `1m2.5s` or `4.257389ms`.
pub fn duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let decimal = |nanos: u128, unit: u128| {
        let text = format!("{}.{:09}", nanos / unit, nanos % unit * (1_000_000_000 / unit));
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    let seconds = decimal(nanos % 60_000_000_000, 1_000_000_000);
    match (nanos, duration.as_secs() / 3600, duration.as_secs() / 60 % 60) {
        (1..1_000, ..) => format!("{nanos}ns"),
        (1_000..1_000_000, ..) => decimal(nanos, 1_000) + "µs",
        (1_000_000..1_000_000_000, ..) => decimal(nanos, 1_000_000) + "ms",
        (_, 0, 0) => format!("{seconds}s"),
        (_, 0, minutes) => format!("{minutes}m{seconds}s"),
        (_, hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Formats an OS error as Go does.
pub fn system(error: &std::io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

/// Parses a TTL, as a number of seconds or as a duration. Returns seconds, rounded up.
pub fn parse_ttl(text: &str) -> Result<i64, String> {
    match parse_seconds(text) {
        Ok(ttl_s @ 1..) => Ok(ttl_s),
        _ => Err("expected a positive duration, such as 30s, 10m or 24h".to_owned()),
    }
}

/// Like [`parse_ttl`], for the places where etcd takes any integer, and with its error.
pub fn parse_seconds(text: &str) -> Result<i64, String> {
    match parse_duration(text) {
        Ok(duration) => Ok(duration.as_secs_f64().ceil() as i64),
        Err(_) => parse_int(text),
    }
}

/// Parses a duration, such as `300ms` or `1h30m`. Unlike Go, it also takes days of 24 hours: `7d`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const UNITS: [(&str, f64); 9] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("µs", 1e-6),
        ("μs", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
        ("d", 86_400.0),
    ];
    let invalid = || format!("time: invalid duration {}", quoted(text));
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut seconds = 0.0;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let is_digit = |c: char| c.is_ascii_digit() || c == '.';
        let (number, after) = rest.split_at(rest.find(|c| !is_digit(c)).unwrap_or(rest.len()));
        let number: f64 = number.parse().map_err(|_| invalid())?;
        let (unit, after) = after.split_at(after.find(is_digit).unwrap_or(after.len()));
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {}", quoted(text)));
        }
        let unknown = || {
            let unit = quoted(unit);
            let text = quoted(text);
            format!("time: unknown unit {unit} in duration {text}")
        };
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(unknown)?;
        seconds += number * factor;
        rest = after;
    }
    // Go's maximum duration is 292 years.
    let duration = Duration::try_from_secs_f64(seconds).ok();
    duration.filter(|duration| i64::try_from(duration.as_nanos()).is_ok()).ok_or_else(invalid)
}

/// Parses a boolean like `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {}: invalid syntax", quoted(text))),
    }
}

/// Parses a decimal flag value.
pub fn parse_int(text: &str) -> Result<i64, String> {
    parse_signed(text, 10)
}

/// Parses an integer like `strconv.ParseInt`.
pub fn parse_signed(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| number_error("ParseInt", text, &error))
}

/// Parses an integer like `strconv.ParseUint`.
pub fn parse_unsigned(text: &str, radix: u32) -> Result<u64, String> {
    u64::from_str_radix(text, radix).map_err(|error| number_error("ParseUint", text, &error))
}

fn number_error(function: &str, text: &str, error: &ParseIntError) -> String {
    let why = match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {}: {why}", quoted(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_as_go_does() {
        let texts: [(&[u8], &str); 6] = [
            (b"plain 'text'", r#""plain 'text'""#),
            (b"a\"b\\\n\x00\x7f", r#""a\"b\\\n\x00\x7f""#),
            (b"\xff\xc3\xa9", r#""\xffé""#),
            ("\u{301}\u{200b}\u{a0}".as_bytes(), "\"\u{301}\\u200b\\u00a0\""),
            ("\u{1f600}\u{e0001}".as_bytes(), "\"\u{1f600}\\U000e0001\""),
            (b"", "\"\""),
        ];
        for (bytes, text) in texts {
            assert_eq!(quoted(bytes), text);
            assert_eq!(unquoted(text), Some((bytes.to_vec(), "")), "{text}");
        }
        assert_eq!(unquoted(r#" "\101\u00e9") x"#), Some(("Aé".into(), ") x")));
        assert_eq!(unquoted("`a\\`b"), Some((b"a\\".to_vec(), "b")));
        for text in ["a", "\"a", r#""\y""#, r#""\x1"#, ""] {
            assert_eq!(unquoted(text), None, "{text}");
        }
    }

    #[test]
    fn a_day_has_24_hours() {
        for (text, hours) in [("7d", 168), ("1.5d", 36), ("1d12h", 36)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_hours(hours)), "{text}");
        }
        assert_eq!(parse_ttl("1d"), Ok(86_400));
        let seconds = ["1d", "1.5s", "0", "-1"].map(parse_seconds);
        assert_eq!(seconds, [86_400, 2, 0, -1].map(Ok));
        assert_eq!(parse_seconds("x"), parse_int("x"));
    }

    #[test]
    fn durations_match_go() {
        let texts = [
            (0, "0s"),
            (999, "999ns"),
            (1_500, "1.5µs"),
            (4_257_389, "4.257389ms"),
            (5_002_346_512, "5.002346512s"),
            (62_500_000_000, "1m2.5s"),
            (7_200_000_000_000, "2h0m0s"),
        ];
        for (nanos, text) in texts {
            assert_eq!(duration(Duration::from_nanos(nanos)), text);
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanos)), "{text}");
        }
        let wrong = [
            ("0.5", "time: missing unit in duration \"0.5\""),
            ("5x", "time: unknown unit \"x\" in duration \"5x\""),
            ("", "time: invalid duration \"\""),
            ("-1s", "time: invalid duration \"-1s\""),
            ("2562048h", "time: invalid duration \"2562048h\""),
        ];
        for (text, error) in wrong {
            assert_eq!(parse_duration(text), Err(error.to_owned()));
        }
    }
}
