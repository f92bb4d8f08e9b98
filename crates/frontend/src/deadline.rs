//! Parses the `grpc-timeout` header like grpc-go, or like grpc-gateway for JSON calls, with the
//! same error messages.

use std::time::Duration;

use cored_api::status::{Code, Status};
use cored_http2::TIMEOUT_HEADER;
use http::header::{HeaderMap, HeaderValue};

/// The status of a call that exceeds its timeout.
pub(super) const EXCEEDED: Status =
    Status::fixed(Code::DeadlineExceeded, "context deadline exceeded");

/// With HPACK, a request of a few bytes can have a value of 4 KiB, which takes a millisecond to quote.
const ECHOED_BYTES_MAX: usize = 32;

/// Parses the [`TIMEOUT_HEADER`], if present. A malformed value yields grpc-go's status, which is sent
/// with HTTP 400.
pub(super) fn of(value: Option<&[u8]>) -> Result<Option<Duration>, Status> {
    let Some(value) = value else { return Ok(None) };
    parse(value).map(Some).map_err(|why| {
        let message = format!("malformed grpc-timeout: {why}").into();
        Status { code: Code::Internal, message }
    })
}

/// Like [`of`], but with grpc-gateway's rules and errors. The number may be signed and of any
/// length: 0 means no timeout, and a negative one has already expired.
pub(super) fn of_json(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let text = headers.get(TIMEOUT_HEADER).map_or(&b""[..], HeaderValue::as_bytes);
    let Some((&last, digits)) = text.split_last() else { return Ok(None) };
    let count = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i64>().ok());
    let Some((unit_ns, count)) = unit_ns(last).zip(count) else {
        let message = format!("invalid grpc-timeout: {}", String::from_utf8_lossy(text)).into();
        return Err(Status { code: Code::InvalidArgument, message });
    };
    let timeout_ns = unit_ns.saturating_mul(u64::try_from(count).unwrap_or(0));
    Ok((count != 0).then_some(Duration::from_nanos(timeout_ns)))
}

fn parse(value: &[u8]) -> Result<Duration, String> {
    let text = String::from_utf8_lossy;
    let Some((&letter, digits @ [_, ..])) = value.split_last() else {
        return Err(format!("transport: timeout string is too short: {:?}", text(value)));
    };
    if digits.len() > 8 {
        let echoed = &value[..value.len().min(ECHOED_BYTES_MAX)];
        return Err(format!("transport: timeout string is too long: {:?}", text(echoed)));
    }
    let Some(unit_ns) = unit_ns(letter) else {
        return Err(format!("transport: timeout unit is not recognized: {:?}", text(value)));
    };
    if !digits.iter().all(u8::is_ascii_digit) {
        return Err(format!("strconv.ParseUint: parsing {:?}: invalid syntax", text(digits)));
    }
    let count = digits.iter().fold(0, |count, digit| 10 * count + u64::from(digit - b'0'));
    Ok(Duration::from_nanos(count.saturating_mul(unit_ns)))
}

fn unit_ns(letter: u8) -> Option<u64> {
    Some(match letter {
        b'H' => 3_600_000_000_000,
        b'M' => 60_000_000_000,
        b'S' => 1_000_000_000,
        b'm' => 1_000_000,
        b'u' => 1_000,
        b'n' => 1,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_parsed_like_grpc_go() {
        assert_eq!(parse(b"1S"), Ok(Duration::from_secs(1)));
        assert_eq!(parse(b"250m"), Ok(Duration::from_millis(250)));
        assert_eq!(parse(b"0n"), Ok(Duration::ZERO));
        assert_eq!(parse(b"99999999H"), Ok(Duration::from_nanos(u64::MAX)), "five centuries");
        for (text, why) in [
            ("banana", "transport: timeout unit is not recognized: \"banana\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("S", "transport: timeout string is too short: \"S\""),
            ("+1S", "strconv.ParseUint: parsing \"+1\": invalid syntax"),
        ] {
            assert_eq!(parse(text.as_bytes()), Err(why.to_owned()));
        }
        assert!(parse(&[0xff; 4000]).is_err_and(|why| why.len() < 200));
    }

    #[test]
    fn json_timeouts_are_parsed_like_grpc_gateway() {
        let of = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(TIMEOUT_HEADER, HeaderValue::from_static(text));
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
