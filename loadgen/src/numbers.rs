//! Rates, and the formatting of numbers for people.

use std::time::Duration;

pub(crate) fn per_second(count: u64, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64().max(1e-9)
}

pub(crate) fn milliseconds(ns: u64) -> String {
    short(ns as f64 / 1e6)
}

/// A latency in milliseconds, or a dash if it is unknown.
pub(crate) fn milliseconds_or_dash(ns: Option<u64>) -> String {
    ns.map_or_else(|| "-".to_owned(), milliseconds)
}

/// A number with three decimals, fewer if it is large.
pub(crate) fn short(number: f64) -> String {
    match number {
        ..10.0 => format!("{number:.3}"),
        ..100.0 => format!("{number:.2}"),
        ..1000.0 => format!("{number:.1}"),
        _ => format!("{number:.0}"),
    }
}

/// Formats an integer with thousands separators.
pub(crate) fn grouped(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_readable() {
        assert_eq!(grouped(0.4), "0");
        assert_eq!(grouped(999.0), "999");
        assert_eq!(grouped(1_234_567.2), "1,234,567");
        assert_eq!(milliseconds(512_345), "0.512");
        assert_eq!(milliseconds(51_234_567), "51.23");
        assert_eq!(milliseconds(2_512_345_678), "2512");
    }
}
