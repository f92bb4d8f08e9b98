//! Writes the Prometheus text format, version 0.0.4.

use std::fmt::Write as _;

use super::histogram::Histogram;

/// Names and values.
pub(super) type Labels<'a> = [(&'a str, &'a str)];

#[derive(Default)]
pub(super) struct Text(String);

impl Text {
    /// Starts a metric family, and returns its offset. Its samples must follow.
    pub(super) fn family(&mut self, name: &str, kind: &str, help: &str) -> usize {
        let start = self.0.len();
        writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}").expect("into a String");
        start
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }

    pub(super) fn sample(&mut self, name: &str, labels: &Labels<'_>, value: f64) {
        self.0.push_str(name);
        self.labels(labels);
        writeln!(self.0, " {}", number(value)).expect("into a String");
    }

    /// Writes the bucket, sum and count samples of the sum of `parts`.
    pub(super) fn histogram<'a>(
        &mut self,
        name: &str,
        labels: &Labels<'_>,
        parts: impl Iterator<Item = &'a Histogram>,
    ) {
        let Some(summed) = Histogram::sum(parts) else { return };
        let bounds = summed.bounds.iter().map(|ns| number(*ns as f64 / 1e9));
        let bucket = format!("{name}_bucket");
        for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(&summed.counts) {
            let mut labels = labels.to_vec();
            labels.push(("le", &bound));
            self.sample(&bucket, &labels, *count as f64);
        }
        let count = *summed.counts.last().expect("the infinite bucket is always there");
        self.sample(&format!("{name}_sum"), labels, summed.sum_s);
        self.sample(&format!("{name}_count"), labels, count as f64);
    }

    pub(super) fn finish(self) -> String {
        self.0
    }

    fn labels(&mut self, labels: &Labels<'_>) {
        for (n, (name, value)) in labels.iter().enumerate() {
            self.0.push(if n == 0 { '{' } else { ',' });
            self.0.push_str(name);
            self.0.push_str("=\"");
            // Skip escaping if possible: a page has thousands of label values, and few need it.
            if value.bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\n')) {
                let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
                self.0.push_str(&escaped);
            } else {
                self.0.push_str(value);
            }
            self.0.push('"');
        }
        if !labels.is_empty() {
            self.0.push('}');
        }
    }
}

/// Formats a number like Go's Prometheus client, so that etcd's and cored's output can be compared
/// line by line. It uses the fewest digits, and exponent notation if the magnitude is below 1e-4 or
/// at least 1e6.
pub(super) fn number(value: f64) -> String {
    if !value.is_finite() {
        return match (value.is_nan(), value > 0.0) {
            (true, _) => "NaN".to_owned(),
            (_, true) => "+Inf".to_owned(),
            (_, false) => "-Inf".to_owned(),
        };
    }
    if value.fract() == 0.0 && value.abs() < 1e6 {
        return format!("{value}");
    }
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the format of {:e}");
    let exponent: i32 = exponent.parse().expect("the format of {:e}");
    if (-4..6).contains(&exponent) {
        return format!("{value}");
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.abs())
}
