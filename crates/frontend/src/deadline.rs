//! Parses the `grpc-timeout` header like grpc-go, or like grpc-gateway for JSON calls, with the
//! same error messages.

use std::time::Duration;

use cored_api::status::{Code, Status};
use http::header::{HeaderMap, HeaderValue};

/// The status of a call that exceeds its timeout.
pub(super) const EXCEEDED: Status =
    Status::fixed(Code::DeadlineExceeded, "context deadline exceeded");

pub(super) const NAME: &str = "grpc-timeout";

/// Parses the [`NAME`] header, if present. A malformed value yields grpc-go's status, which is sent
/// with HTTP 400.
pub(super) fn of(value: Option<&[u8]>) -> Result<Option<Duration>, Status> {
    let Some(value) = value else { return Ok(None) };
    let text = String::from_utf8_lossy(value);
    parse(&text).map(Some).map_err(|why| {
        let message = format!("malformed grpc-timeout: {why}").into();
        Status { code: Code::Internal, message }
    })
}

/// Like [`of`], but with grpc-gateway's rules and errors. The number may be signed and of any
/// length: 0 means no timeout, and a negative one has already expired.
pub(super) fn of_json(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let text = headers.get(NAME).map_or(&b""[..], HeaderValue::as_bytes);
    let Some((&last, digits)) = text.split_last() else { return Ok(None) };
    let count = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i64>().ok());
    let Some((unit, count)) = unit_of(last).zip(count) else {
        let message = format!("invalid grpc-timeout: {}", String::from_utf8_lossy(text)).into();
        return Err(Status { code: Code::InvalidArgument, message });
    };
    let unit_ns = unit.as_nanos() as u64;
    let timeout_ns = unit_ns.saturating_mul(u64::try_from(count).unwrap_or(0));
    Ok((count != 0).then_some(Duration::from_nanos(timeout_ns)))
}

fn parse(text: &str) -> Result<Duration, String> {
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: {text:?}"));
    }
    if text.len() > 9 {
        return Err(format!("transport: timeout string is too long: {text:?}"));
    }
    let unit = unit_of(text.as_bytes()[text.len() - 1])
        .ok_or_else(|| format!("transport: timeout unit is not recognized: {text:?}"))?;
    let digits = &text[..text.len() - 1];
    let count: u32 = digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())
        .flatten()
        .ok_or_else(|| format!("strconv.ParseUint: parsing {digits:?}: invalid syntax"))?;
    Ok(unit.saturating_mul(count))
}

fn unit_of(letter: u8) -> Option<Duration> {
    Some(match letter {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed_like_grpc_go() {
        assert_eq!(parse("1S"), Ok(Duration::from_secs(1)));
        assert_eq!(parse("250m"), Ok(Duration::from_millis(250)));
        assert_eq!(parse("0n"), Ok(Duration::ZERO));
        assert_eq!(parse("99999999H"), Ok(Duration::from_secs(99_999_999 * 3600)));
        for (text, why) in [
            ("banana", "transport: timeout unit is not recognized: \"banana\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("S", "transport: timeout string is too short: \"S\""),
            ("+1S", "strconv.ParseUint: parsing \"+1\": invalid syntax"),
        ] {
            assert_eq!(parse(text), Err(why.to_owned()));
        }
    }

    #[test]
    fn json_timeouts_are_parsed_like_grpc_gateway() {
        let of = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(NAME, HeaderValue::from_static(text));
            of_json(&headers).map_err(|status| (status.code, status.message.into_owned()))
        };
        assert_eq!(of("250m"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(of("+1234567890S"), Ok(Some(Duration::from_secs(1_234_567_890))));
        assert_eq!(of("-1H"), Ok(Some(Duration::ZERO)));
        assert_eq!((of("0n"), of("")), (Ok(None), Ok(None)));
        for text in ["x", "S", "1s", "1.5S"] {
            assert_eq!(
                of(text),
                Err((Code::InvalidArgument, format!("invalid grpc-timeout: {text}")))
            );
        }
    }
}
