//! Parses flag values by Go's rules. An error is the tail of a message; the caller prefixes the
//! flag name.

use std::time::Duration;

use super::features::Features;
use super::go;
use super::table::Form;
use super::url;

/// Go's error for an invalid value.
const PARSE_ERROR: &str = "parse error";
/// Go's error for a number that is too large.
const OUT_OF_RANGE: &str = "value out of range";

pub(super) fn check(form: Form, text: &str) -> Result<(), String> {
    match form {
        Form::Text | Form::List => Ok(()),
        Form::OneOf(values) if values.contains(&text) => Ok(()),
        Form::OneOf(_) => Err("invalid value".to_owned()),
        Form::Bool => boolean(text).map(drop),
        Form::Count => count(text).map(drop),
        Form::Number => number(text).map(drop),
        Form::Duration => duration(text).map(drop),
        Form::Seconds => seconds(text).map(drop),
        Form::Urls => url::parse_list(text).map(drop).map_err(|error| error.to_string()),
        Form::Origins if matches!(text, "" | "*") => Ok(()),
        Form::Origins => check(Form::Urls, text),
        Form::Gates => Features::parse(text).map(drop),
    }
}

pub(super) fn is_same(form: Form, one: &str, other: &str) -> bool {
    match form {
        Form::Bool => boolean(one) == boolean(other),
        Form::Duration => duration(one) == duration(other),
        _ => one == other,
    }
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    go::parse_bool(text).map_err(|_| PARSE_ERROR.to_owned())
}

/// Parses like Go's `ParseUint` with base 0: `0x1f`, `0o17`, `017`, `0b11`, `1_000`.
pub(super) fn count(text: &str) -> Result<u64, String> {
    let text = text.strip_prefix('+').unwrap_or(text).to_lowercase();
    if text.split('_').any(str::is_empty) || text.contains('+') {
        return Err(PARSE_ERROR.to_owned());
    }
    let text = text.replace('_', "");
    let parsed = match text.split_at_checked(2) {
        Some(("0x", digits)) => u64::from_str_radix(digits, 16),
        Some(("0o", digits)) => u64::from_str_radix(digits, 8),
        Some(("0b", digits)) => u64::from_str_radix(digits, 2),
        _ => u64::from_str_radix(&text, if text.starts_with('0') { 8 } else { 10 }),
    };
    parsed.map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow => OUT_OF_RANGE.to_owned(),
        _ => PARSE_ERROR.to_owned(),
    })
}

pub(super) fn number(text: &str) -> Result<i64, String> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text),
    };
    if sign < 0 && digits.starts_with(['+', '-']) {
        return Err(PARSE_ERROR.to_owned());
    }
    let size = i128::from(count(digits)?) * sign;
    i64::try_from(size).map_err(|_| OUT_OF_RANGE.to_owned())
}

pub(super) fn seconds(text: &str) -> Result<u64, String> {
    count(text).or_else(|error| go::parse_ttl(text).map(i64::cast_unsigned).map_err(|_| error))
}

/// A negative duration becomes zero, because etcd treats both alike (disabled, or the default).
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let parsed = match text.strip_prefix('-') {
        Some(size) => go::parse_duration(size).map(|_| Duration::ZERO),
        None => go::parse_duration(text),
    };
    parsed.map_err(|_| PARSE_ERROR.to_owned())
}
