//! `get`, `put`, `del` and `compaction`. `txn` reuses the first three as its operations.

use std::ffi::OsString;
use std::io::Read as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use cored_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cored_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse,
};
use cored_store::types::prefix_end;

use crate::client::{Client, RANGE_STREAM, Response as _};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome, Printer};
use crate::{go, stdin};

/// An unbounded range limit: the first key as `key`, or no upper bound as `range_end`.
pub const OPEN: &[u8] = b"\0";

/// Gets a key or a range of keys.
#[derive(Args, Debug)]
pub struct Get {
    /// A key, or the start and exclusive end of a range.
    #[arg(value_name = "KEY [RANGE_END]")]
    words: Vec<OsString>,
    /// l (linearizable) or s (serializable: may be stale, but needs no quorum).
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Sort order: ASCEND or DESCEND.
    #[arg(long)]
    order: Option<String>,
    /// Sort by CREATE, KEY, MODIFY, VALUE or VERSION.
    #[arg(long, value_name = "TARGET")]
    sort_by: Option<String>,
    /// Maximum number of results.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true)]
    limit: i64,
    /// Get all keys with the prefix KEY.
    #[arg(long)]
    prefix: bool,
    /// Get KEY and all keys after it.
    #[arg(long)]
    from_key: bool,
    /// Read at this revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true)]
    rev: i64,
    /// Get only the keys.
    #[arg(long)]
    keys_only: bool,
    /// Get only the number of keys. Requires --write-out fields.
    #[arg(long)]
    count_only: bool,
    /// Print only the values.
    #[arg(long)]
    print_value_only: bool,
    /// Minimum create revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true, value_name = "REV")]
    min_create_rev: i64,
    /// Maximum create revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true, value_name = "REV")]
    max_create_rev: i64,
    /// Minimum modification revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true, value_name = "REV")]
    min_mod_rev: i64,
    /// Maximum modification revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true, value_name = "REV")]
    max_mod_rev: i64,
    /// Stream a large range in chunks.
    #[arg(long)]
    stream: bool,
}

impl Get {
    pub async fn run(self, mut context: Context) -> Outcome {
        let request = self.request()?;
        let client = context.client()?;
        // As in etcdctl, flags that conflict with the output format are rejected only after the
        // request.
        if self.stream && context.out.format() == Format::Simple && !self.count_only {
            if self.print_value_only {
                context.out.only_values()?;
            }
            return stream(&client, &request, |part| context.out.range(&part)).await;
        }
        let response = if self.stream {
            let mut whole = RangeResponse::default();
            stream(&client, &request, |part| {
                whole.header = part.header.or(whole.header);
                whole.kvs.extend(part.kvs);
                whole.more |= part.more;
                whole.count = whole.count.max(part.count);
                Ok(())
            })
            .await?;
            whole
        } else {
            client.call(&request).await?
        };
        if self.count_only && context.out.format() != Format::Fields {
            let text = "--count-only is only for `--write-out=fields`";
            return Err(Failure::bad_args(text));
        }
        if self.print_value_only {
            context.out.only_values()?;
        }
        context.out.range(&response)
    }

    /// The flag, if any, that a transaction with this output format cannot honor.
    pub fn flag_unusable_in_txn(&self, format: Format) -> Option<&'static str> {
        match self {
            Get { stream: true, .. } => Some("--stream"),
            Get { print_value_only: true, .. } => Some("--print-value-only"),
            Get { count_only: true, .. } if format == Format::Simple => Some("--count-only"),
            _ => None,
        }
    }

    pub fn request(&self) -> Result<RangeRequest, Failure> {
        let (key, range_end) = span("get", &self.words, self.prefix, self.from_key)?;
        if self.keys_only && self.count_only {
            let text =
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one";
            return Err(Failure::bad_args(text));
        }
        let upper = |text: &Option<String>| text.as_deref().unwrap_or_default().to_uppercase();
        let wrong = |what, text: &Option<String>| {
            let text = text.as_deref().unwrap_or_default();
            Failure::new(Code::BadFeature, format!("bad sort {what} {text}"))
        };
        let serializable = is_serializable(&self.consistency)?;
        let mut order = match upper(&self.order).as_str() {
            "" => SortOrder::None,
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            _ => return Err(wrong("order", &self.order)),
        };
        let target = match upper(&self.sort_by).as_str() {
            "" | "KEY" => SortTarget::Key,
            "CREATE" => SortTarget::Create,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => return Err(wrong("target", &self.sort_by)),
        };
        if (order, target) == (SortOrder::Ascend, SortTarget::Key) {
            // This is the server's natural order, so it need not sort.
            order = SortOrder::None;
        }
        let revisions = [
            ("Create", self.min_create_rev, self.max_create_rev),
            ("Mod", self.min_mod_rev, self.max_mod_rev),
        ];
        for (name, min, max) in revisions {
            if max > 0 && min > max {
                let text = format!("getMin{name}Rev(={min}) > getMax{name}Rev(={max})");
                return Err(Failure::new(Code::BadFeature, text));
            }
        }
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }
}

/// Streams a range, calling `each` for every chunk.
async fn stream(
    client: &Client,
    request: &RangeRequest,
    mut each: impl FnMut(RangeResponse) -> Outcome,
) -> Outcome {
    let mut stream = client.open(RANGE_STREAM).await?;
    stream.send(request, true);
    while let Some(RangeStreamResponse { range_response }) = stream.next().await? {
        each(range_response.unwrap_or_default())?;
    }
    Ok(())
}

/// Writes a value, read from standard input if VALUE is omitted. Put -- before a value that starts
/// with -.
#[derive(Args, Debug)]
pub struct Put {
    /// The key and its new value.
    #[arg(value_name = "KEY [VALUE]")]
    words: Vec<OsString>,
    /// Lease to attach the key to, in hexadecimal.
    #[arg(long, default_value = "0", hide_default_value = true, value_name = "ID")]
    lease: String,
    /// Print the previous key and value.
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value.
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease.
    #[arg(long)]
    ignore_lease: bool,
}

impl Put {
    pub async fn run(self, context: Context) -> Outcome {
        let request = self.request()?;
        let response = context.client()?.call(&request).await?;
        put(&context.out, &response)
    }

    pub fn reads_stdin(&self) -> bool {
        self.words.len() == 1 && !self.ignore_value
    }

    pub fn request(&self) -> Result<PutRequest, Failure> {
        const MISSING_ARGUMENTS: &str =
            "put command needs 1 argument and input from stdin or 2 arguments";
        let key = self.words.first().ok_or_else(|| Failure::bad_args(MISSING_ARGUMENTS))?;
        if self.words.len() > 2 {
            let text = "put command takes at most 2 arguments; quote a value that has spaces";
            return Err(Failure::bad_args(text));
        }
        let value = match self.words.get(1) {
            Some(_) if self.ignore_value => {
                let text = "put command needs only 1 argument when 'ignore-value' is set";
                return Err(Failure::bad_args(text));
            }
            Some(value) => bytes(value),
            None if self.ignore_value => Bytes::new(),
            None => {
                stdin::reserve();
                let mut value = Vec::new();
                let read = std::io::stdin().lock().read_to_end(&mut value);
                if read.is_err() || value.is_empty() {
                    return Err(Failure::bad_args(MISSING_ARGUMENTS));
                }
                value.into()
            }
        };
        let lease = go::parse_signed(&self.lease, 16);
        Ok(PutRequest {
            key: bytes(key),
            value,
            lease: lease.map_err(|why| {
                Failure::bad_args(format!("bad lease ID ({why}), expecting ID in Hex"))
            })?,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

/// Deletes a key or a range of keys.
#[derive(Args, Debug)]
pub struct Del {
    /// A key, or the start and exclusive end of a range.
    #[arg(value_name = "KEY [RANGE_END]")]
    words: Vec<OsString>,
    /// Delete all keys with the prefix KEY.
    #[arg(long)]
    prefix: bool,
    /// Print the deleted keys and values.
    #[arg(long)]
    prev_kv: bool,
    /// Delete KEY and all keys after it.
    #[arg(long)]
    from_key: bool,
    /// Delete up to RANGE_END without the two-second safety delay.
    #[arg(long)]
    range: bool,
}

impl Del {
    pub async fn run(self, context: Context) -> Outcome {
        let request = self.request()?;
        let response = context.client()?.call(&request).await?;
        deleted(&context.out, &response)
    }

    /// Builds the request. Warns and waits two seconds if a range is given without `--range`.
    pub fn request(&self) -> Result<DeleteRangeRequest, Failure> {
        let words = &self.words[..];
        let (key, range_end) = span("del", words, self.prefix, self.from_key)?;
        if let (false, [first, end]) = (self.range, words) {
            eprintln!(
                "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 \
                 seconds to cancel. You can provide `--range` flag to avoid the delay.",
                go::quoted(first.as_bytes()),
                go::quoted(end.as_bytes())
            );
            std::thread::sleep(Duration::from_secs(2));
        }
        Ok(DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }
}

/// Discards the history before a revision.
#[derive(Args, Debug)]
pub struct Compaction {
    /// The oldest revision that stays readable.
    #[arg(value_name = "REVISION")]
    words: Vec<String>,
    /// Wait until the space has been reclaimed.
    #[arg(long)]
    physical: bool,
}

impl Compaction {
    pub async fn run(self, context: Context) -> Outcome {
        let [revision] = exactly(&self.words, "compaction command needs 1 argument")?;
        let revision = go::parse_signed(revision, 10);
        let revision: i64 = revision.map_err(|why| Failure::new(Code::Error, why))?;
        let request = CompactionRequest { revision, physical: self.physical };
        context.client()?.call(&request).await?;
        context.out.line(format_args!("compacted revision {revision}"))
    }
}

pub fn put(out: &Printer, response: &PutResponse) -> Outcome {
    match out.format() {
        Format::Simple => {
            out.line("OK")?;
            response.prev_kv.iter().try_for_each(|kv| out.pair(kv))
        }
        Format::Fields => {
            out.header(response.header())?;
            response.prev_kv.iter().try_for_each(|kv| out.fields("Prev", kv))
        }
        _ => out.message(response),
    }
}

pub fn deleted(out: &Printer, response: &DeleteRangeResponse) -> Outcome {
    match out.format() {
        Format::Simple => {
            out.line(response.deleted)?;
            response.prev_kvs.iter().try_for_each(|kv| out.pair(kv))
        }
        Format::Fields => {
            out.header(response.header())?;
            out.field("Deleted", response.deleted)?;
            response.prev_kvs.iter().try_for_each(|kv| out.fields("Prev", kv))
        }
        _ => out.message(response),
    }
}

/// Returns a range's start and exclusive end from a command's arguments.
fn span(
    command: &str,
    words: &[OsString],
    is_prefix: bool,
    is_from_key: bool,
) -> Result<(Bytes, Bytes), Failure> {
    let ([key] | [key, _]) = words else {
        let text = "command needs one argument as key and an optional argument as range_end";
        return Err(Failure::bad_args(format!("{command} {text}")));
    };
    if is_prefix && is_from_key {
        let text = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
        return Err(Failure::bad_args(text));
    }
    if words.len() > 1 && (is_prefix || is_from_key) {
        let text =
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
        return Err(Failure::bad_args(text));
    }
    let key = bytes(key);
    Ok(match words.get(1) {
        Some(end) => (key, bytes(end)),
        None if is_prefix => prefix(key),
        None if is_from_key && key.is_empty() => (OPEN.into(), OPEN.into()),
        None if is_from_key => (key, OPEN.into()),
        None => (key, Bytes::new()),
    })
}

pub fn key_or_prefix(word: &OsString, is_prefix: bool) -> (Bytes, Bytes) {
    if is_prefix { prefix(bytes(word)) } else { (bytes(word), Bytes::new()) }
}

pub fn prefix(key: Bytes) -> (Bytes, Bytes) {
    if key.is_empty() {
        return (OPEN.into(), OPEN.into());
    }
    let end = prefix_end(&key).into();
    (key, end)
}

pub fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        _ => {
            let text = format!("unknown consistency flag {}", go::quoted(consistency));
            Err(Failure::new(Code::BadFeature, text))
        }
    }
}

pub fn bytes(word: &OsString) -> Bytes {
    word.clone().into_vec().into()
}

/// Returns exactly `N` arguments, or fails with `text`.
pub fn exactly<'a, T, const N: usize>(words: &'a [T], text: &str) -> Result<&'a [T; N], Failure> {
    words.try_into().map_err(|_| Failure::bad_args(text))
}
