//! `txn`: reads comparisons and requests from standard input, and sends them as one transaction.

use clap::{Args, Parser, Subcommand};
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::response_op::Response;
use cored_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse};
use serde_json::{Value, json};

use crate::client::Response as _;
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome, Printer, value};
use crate::{go, kv, stdin, words};

/// Executes requests as one transaction.
///
/// Reads three lists from standard input, each terminated by an empty line: the comparisons, the
/// requests to execute if all of them hold, and the requests to execute otherwise.
///
///   mod("key1") > "0"
///
///   put key1 "a new value"
///
///   put key1 "created"
///   get key2
///
/// A comparison tests value, mod, create, version or lease with =, !=, < or >. Requests are get,
/// put and del, with their usual flags. Each has a line of its own. Quote a whole word that has
/// spaces: put key '{"city":"New York"}'. The empty lines after the last request may be omitted.
#[derive(Args, Debug)]
#[command(verbatim_doc_comment)]
pub struct Txn {
    #[arg(hide = true)]
    words: Vec<String>,
    /// Prompt for each list.
    #[arg(short, long)]
    interactive: bool,
}

impl Txn {
    pub async fn run(self, context: Context) -> Outcome {
        if !self.words.is_empty() {
            return Err(Failure::bad_args("txn command does not accept argument"));
        }
        stdin::reserve();
        let client = context.client()?;
        let request = self.read(&context.out)?;
        let response = client.call_without_deadline(&request).await?;
        match context.out.format() {
            Format::Json => context.out.json(&wrapped(value(&response))),
            Format::Simple | Format::Fields => show(&context.out, &response),
            _ => context.out.message(&response),
        }
    }

    fn read(&self, out: &Printer) -> Result<TxnRequest, Failure> {
        let prompt = |what: &str| {
            if self.interactive { out.line_now(format_args!("{what}:")) } else { Ok(()) }
        };
        let request = |line: &str| request(line, out.format());
        let mut txn = TxnRequest::default();
        prompt("compares")?;
        if !list(&mut txn.compare, comparison)? {
            return Err(invalid("EOF"));
        }
        prompt("success requests (get, put, del)")?;
        let has_failure_list = list(&mut txn.success, request)?;
        // Editors drop the empty lines at the end of a file. On a terminal, Ctrl-D cancels.
        if !has_failure_list && (txn.success.is_empty() || stdin::is_terminal()) {
            return Err(invalid("EOF"));
        }
        prompt("failure requests (get, put, del)")?;
        if !list(&mut txn.failure, request)? && stdin::is_terminal() {
            return Err(invalid("EOF"));
        }
        if stdin::has_more_text(self.interactive)? {
            return Err(invalid(
                "there is more input after the third list. Each empty line ends a list: the \
                 comparisons, the requests on success, and those on failure",
            ));
        }
        Ok(txn)
    }
}

/// Parses lines into `items` until an empty one. Returns `false` if the input ends first.
fn list<T>(
    items: &mut Vec<T>,
    parse: impl Fn(&str) -> Result<T, Failure>,
) -> Result<bool, Failure> {
    while let Some(line) = stdin::line()? {
        match line.trim_ascii() {
            "" => return Ok(true),
            line => items.push(parse(line)?),
        }
    }
    Ok(false)
}

fn invalid(text: impl Into<String>) -> Failure {
    Failure::new(Code::InvalidInput, text)
}

#[derive(Parser)]
#[command(no_binary_name = true, infer_subcommands = true, args_override_self = true)]
struct Line {
    #[command(subcommand)]
    request: Operation,
}

#[derive(Subcommand)]
enum Operation {
    Get(kv::Get),
    Put(kv::Put),
    Del(kv::Del),
}

/// Parses a request in command-line syntax.
fn request(line: &str, format: Format) -> Result<RequestOp, Failure> {
    let rejected = |why: String| invalid(format!("invalid txn request: {line}{why}"));
    let words = words::split(line).map_err(|why| rejected(format!(" ({why})")))?;
    if words.len() < 2 {
        return Err(invalid(format!("invalid txn compare request: {line}")));
    }
    let parsed: Line = words::parse(words).map_err(|_| rejected(String::new()))?;
    let request = match parsed.request {
        Operation::Get(get) if let Some(flag) = get.flag_unusable_in_txn(format) => {
            return Err(rejected(format!(" ({flag} would have no effect)")));
        }
        Operation::Put(put) if put.reads_stdin() => {
            return Err(rejected(" (the value is missing)".into()));
        }
        Operation::Get(get) => Request::RequestRange(get.request()?),
        Operation::Put(put) => Request::RequestPut(put.request()?),
        Operation::Del(del) => Request::RequestDeleteRange(del.request()?),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Parses a comparison, such as `mod("key") > "0"`.
fn comparison(line: &str) -> Result<Compare, Failure> {
    let malformed = |why: String| invalid(format!("malformed comparison: {line}{why}"));
    let (target, rest) = line.split_once('(').ok_or_else(|| malformed(String::new()))?;
    let mut key = Vec::new();
    let mut sign = "";
    let mut operand = Vec::new();
    let mut parts = || {
        let (text, rest) = go::unquoted(rest)?;
        key = text;
        let rest = rest.strip_prefix(')')?.trim_start();
        let (text, rest) = rest.split_at(rest.find(char::is_whitespace)?);
        sign = text;
        let (text, rest) = go::unquoted(rest)?;
        operand = text;
        Some(rest.trim())
    };
    let Some(extra) = parts() else {
        let key = go::quoted(&key);
        let operand = go::quoted(&operand);
        return Err(malformed(format!("; got {target}({key}) {sign} {operand}")));
    };
    if !extra.is_empty() {
        let extra = go::quoted(extra);
        return Err(malformed(format!(
            " (unexpected {extra}; each comparison needs its own line)"
        )));
    }
    let result = match sign {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => {
            return Err(malformed(format!(" (unknown operator {sign}; expected one of = != > <)")));
        }
    };
    let text = String::from_utf8_lossy(&operand).into_owned();
    let number = |radix| {
        let number = go::parse_signed(&text, radix);
        number.map_err(|_| invalid(format!("invalid txn compare request: {line}")))
    };
    let (target, union) = match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(operand.into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => return Err(malformed(format!(" (unknown target {target})"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

fn show(out: &Printer, reply: &TxnResponse) -> Outcome {
    if out.format() == Format::Fields {
        out.header(reply.header())?;
        out.field("Succeeded", reply.succeeded)?;
    } else {
        out.line(if reply.succeeded { "SUCCESS" } else { "FAILURE" })?;
    }
    for response in reply.responses.iter().filter_map(|op| op.response.as_ref()) {
        if out.format() == Format::Simple {
            out.line("")?;
        }
        match response {
            Response::ResponseRange(reply) => out.range(reply)?,
            Response::ResponsePut(reply) => kv::put(out, reply)?,
            Response::ResponseDeleteRange(reply) => kv::deleted(out, reply)?,
            Response::ResponseTxn(reply) => show(out, reply)?,
        }
    }
    Ok(())
}

/// etcdctl's JSON wraps each response in another object.
fn wrapped(mut reply: Value) -> Value {
    if let Some(Value::Array(responses)) = reply.get_mut("responses") {
        for response in responses {
            *response = json!({"Response": response.take()});
        }
    }
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_comparisons() {
        let compare = comparison(r#"mod("a\x00") > "7""#).expect("valid");
        assert_eq!(compare.key, &b"a\0"[..]);
        assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(7)));
        assert_eq!(compare.result(), CompareResult::Greater);
        let compare = comparison(r#"lease("a") != "1f""#).expect("valid");
        assert_eq!(compare.target_union, Some(TargetUnion::Lease(31)));
        let wrong = [
            (r#"foo("a") = "0""#, " (unknown target foo)"),
            (r#"mod(a) = "x""#, "; got mod(\"\")  \"\""),
            (r#"mod("a") = 0"#, "; got mod(\"a\") = \"\""),
            (r#"mod "a""#, ""),
        ];
        for (line, why) in wrong {
            let failure = comparison(line).expect_err("invalid");
            assert_eq!(failure.to_string(), format!("malformed comparison: {line}{why}"));
            assert_eq!(failure.code(), 3);
        }
    }

    #[test]
    fn reads_requests_with_flags() {
        let Some(Request::RequestRange(range)) =
            request("get 'a b' --prefix=true --limit=3", Format::Simple).expect("valid").request
        else {
            panic!("expected a range request");
        };
        assert_eq!((&range.key[..], &range.range_end[..]), (&b"a b"[..], &b"a c"[..]));
        assert_eq!(range.limit, 3);
        for line in ["foo a", "get a --nonsense", "txn a"] {
            let failure = request(line, Format::Simple).expect_err("invalid");
            assert_eq!(failure.to_string(), format!("invalid txn request: {line}"));
        }
    }
}
