//! Removes keys, prefixes, users and roles from what goes into a report.
//!
//! The logs may be those of etcd or of an earlier release, in any format, or an audit log. A line with a
//! JSON object loses the values of its private fields. Any other line is cut at the first of them.

use serde_json::Value;

const REMOVED: &str = "…";

/// The fields of log lines and of slow requests that have keys or names.
const PRIVATE_FIELDS: &[&str] = &[
    // cored's log, its audit log and `/debug/slow`.
    "request content",
    "user",
    "start",
    "end",
    "key",
    "keys",
    "range_end",
    "targets",
    // etcd's log.
    "common-name",
    "detail",
    "range-begin",
    "range-end",
    "request",
    "response",
    "role",
    "role-name",
    "steps",
    "user-name",
    "user-roles",
    "username",
];

/// In any other text, a prefix or a user follows these.
const PRIVATE_AFTER: &[&str] = &["limit exceeded", "_AUDIT_PREFIXES=", "_USER="];

/// In the line with this message, the certificate is a client's, whose name is its user.
const CLIENT_REJECTED: &str = "rejected connection on client endpoint";
const CERTIFICATE: &str = "presents the certificate";

/// Redacts a request from `/debug/slow`.
pub fn slow_request(request: &mut Value) {
    fields(request, PRIVATE_AFTER, "");
}

pub fn log(log: &str) -> String {
    log.lines().map(|line| log_line(line) + "\n").collect()
}

/// Drops the label `subject`, which names a limited user or prefix.
pub fn metrics(page: &str) -> String {
    let line = |line: &str| match (line.split_once(",subject=\""), line.rsplit_once("\"}")) {
        (Some((before, _)), Some((_, value))) => format!("{before}}}{value}\n"),
        _ => format!("{line}\n"),
    };
    page.lines().map(line).collect()
}

fn log_line(line: &str) -> String {
    let mut markers = PRIVATE_AFTER.to_vec();
    if line.contains(CLIENT_REJECTED) {
        markers.push(CERTIFICATE);
    }
    // A log driver or the console format may put text before the object.
    let (head, object) = line.split_at(line.find('{').unwrap_or_default());
    let Ok(mut object @ Value::Object(_)) = object.parse() else { return plain(line, &markers) };
    fields(&mut object, &markers, REMOVED);
    format!("{}{object}", plain(head, &markers))
}

/// Sets the private fields of `value` to `removed`. Numbers, such as a count of keys, are kept.
fn fields(value: &mut Value, markers: &[&str], removed: &str) {
    match value {
        Value::Object(object) => {
            for (name, value) in object {
                if PRIVATE_FIELDS.contains(&name.as_str()) && !value.is_number() {
                    *value = removed.into();
                } else {
                    fields(value, markers, removed);
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| fields(item, markers, removed)),
        // Docker's log files have each line as a string.
        Value::String(text) => *text = plain(text, markers),
        _ => {}
    }
}

/// Cuts `text` after the first private field's name, or the first of `markers`.
fn plain(text: &str, markers: &[&str]) -> String {
    let after_name = |name: &&str| {
        let is_field = |at: &usize| {
            let before = &text[..*at];
            let after = &text[at + name.len()..];
            let is_quoted = before.ends_with('"') && after.starts_with("\":");
            is_quoted
                || (before.ends_with('(') || before.ends_with(", ")) && after.starts_with(": ")
        };
        Some(text.match_indices(name).map(|(at, _)| at).find(is_field)? + name.len())
    };
    let after_marker = |marker: &&str| Some(text.find(marker)? + marker.len());
    let ends = PRIVATE_FIELDS.iter().filter_map(after_name);
    match ends.chain(markers.iter().filter_map(after_marker)).min() {
        Some(end) => format!("{} {REMOVED}", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_format_of_a_log_keeps_a_key_or_a_user() {
        let lines = r#"{"msg":"kept","request content":"key:\"secret\" ","took":"1s"}
{"msg":"kept","error":"limit exceeded: keys of prefix \"secret\" is 1"}
{"msg":"kept","fact":"variable: CORED_AUDIT_PREFIXES=secret"}
{"msg":"rejected connection on client endpoint","error":"kept presents the certificate \"CN=secret\""}
{"method":"kept","user":"secret","keys":[{"key":"secret"}],"targets":["secret"]}
{"msg":"kept","user-name":"secret","request":"key:\"secret\""}
{"log":"{\"msg\":\"kept\",\"user\":\"secret\"}\n","stream":"stderr"}
12:00 debug kept {"start": "secret", "end": "secret", "from": 1}
12:00 warn kept {"took": "1s", "user": "secret
warning: kept (user: secret {})
warning: kept (took: 1s, request content: key:"secret")"#;
        let redacted = log(lines);
        assert!(!redacted.contains("secret"), "{redacted}");
        assert_eq!(redacted.matches("kept").count(), lines.lines().count(), "{redacted}");
    }

    #[test]
    fn other_lines_are_unchanged() {
        let lines = r#"{"msg":"serving the data","keys":7}
{"msg":"cannot connect to a member","error":"the other side presents the certificate \"CN=m1\""}
warning: cannot append (path: /a, error: the key: no)
"#;
        assert_eq!(log(lines), lines);
    }

    #[test]
    fn metrics_lose_their_subjects() {
        let page = "a{limit=\"keys\",subject=\"x\\\"} y\"} 5\nb{limit=\"keys\"} 6\n";
        assert_eq!(metrics(page), "a{limit=\"keys\"} 5\nb{limit=\"keys\"} 6\n");
    }
}
