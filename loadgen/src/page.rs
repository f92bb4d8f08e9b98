//! Renders the result as a self-contained HTML page.

use serde_json::json;

use crate::baseline::Baseline;
use crate::report::Report;

/// The page without its data. Its script draws the charts.
const TEMPLATE: &str = include_str!("page.html");

/// Renders the page. `summary` is the terminal output.
pub fn page(report: &Report, baseline: Option<&Baseline>, summary: &str) -> String {
    let result = report.json();
    let data = json!({
        "baseline": baseline.map(|baseline| baseline.json(&result)),
        "result": result,
    });
    // An error message could contain `</script>`.
    let data = data.to_string().replace('<', "\\u003c");
    let summary = summary.replace('&', "&amp;").replace('<', "&lt;");
    let (head, rest) = TEMPLATE.split_once("{{summary}}").expect("a place for the summary");
    let (middle, tail) = rest.split_once("{{data}}").expect("a place for the data");
    [head, &summary, middle, &data, tail].concat()
}
