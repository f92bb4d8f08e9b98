//! `watch`, and the change feed that other commands also use. When its connection breaks, a feed
//! resumes on another member after the last revision it received.

use std::ffi::OsString;
use std::process::Command;
use std::rc::Rc;

use clap::{Args, Parser};
use cored_proto::etcdserverpb::watch_request::RequestUnion;
use cored_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use cored_proto::mvccpb::Event;
use futures_channel::mpsc;
use futures_lite::StreamExt as _;
use serde_json::{Value, json};

use crate::client::{Call as _, Client, Error, Response as _};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome, Printer, value};
use crate::reconnect::{Reconnect, Resumable};
use crate::{go, kv, process, readable, stdin, words};

const UNAUTHENTICATED: u32 = 16;

/// Prints changes as they happen.
///
/// A command after -- is run for each change, with the details in ETCD_WATCH_REVISION,
/// ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE.
#[derive(Args, Debug)]
pub struct Watch {
    /// A key, or the start and exclusive end of a range. Can also be set with ETCDCTL_WATCH_KEY and
    /// ETCDCTL_WATCH_RANGE_END.
    #[arg(value_name = "KEY [RANGE_END]")]
    words: Vec<OsString>,
    /// The command to execute for each change.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Read lines from standard input: "watch" with flags and keys, or "progress".
    #[arg(short, long)]
    interactive: bool,
    /// Watch all keys with the prefix KEY.
    #[arg(long)]
    prefix: bool,
    /// Start watching at this revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true)]
    rev: i64,
    /// Also print the previous value.
    #[arg(long)]
    prev_kv: bool,
    /// Print periodic progress notifications when nothing changes.
    #[arg(long)]
    progress_notify: bool,
    /// Print a line diff of each changed value.
    #[arg(long)]
    diff: bool,
}

impl Watch {
    /// Watches until the server cancels the watch, which is reported as an error.
    pub async fn run(self, context: Context) -> Outcome {
        let from_env = environment_range()?;
        if self.interactive {
            return interactive(context, &from_env).await;
        }
        let has_separator = std::env::args_os().next_back().is_some_and(|word| word == "--");
        let request = self.request(&from_env, has_separator)?;
        let client = Rc::new(context.client()?);
        let out = context.out;
        let feed = Feed::open_endless(client, request).await?;
        follow(&out, feed, &self, None).await?;
        Err(Failure::new(Code::Interrupted, "watch is canceled by the server"))
    }

    fn request(
        &self,
        from_env: &[OsString],
        has_separator: bool,
    ) -> Result<WatchCreateRequest, Failure> {
        const COUNT: &str = "bad number of arguments";
        if has_separator && self.command.is_empty() {
            let text = format!("{COUNT} (found separator --, but no commands)");
            return Err(Failure::bad_args(text));
        }
        let words = match (from_env, &self.words[..]) {
            ([], words) => words,
            (from_env, []) => from_env,
            _ => {
                let text = format!("{COUNT} (found conflicting environment key)");
                return Err(Failure::bad_args(text));
            }
        };
        let (key, range_end) = match words {
            [] | [_, _, _, ..] => return Err(Failure::bad_args(COUNT)),
            [_, _] if self.prefix => {
                let text = "`range_end` and `--prefix` are mutually exclusive";
                return Err(Failure::bad_args(text));
            }
            [key, end] => (kv::bytes(key), kv::bytes(end)),
            [key] if self.prefix => kv::prefix(kv::bytes(key)),
            [key] => (kv::bytes(key), <_>::default()),
        };
        Ok(WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            prev_kv: self.prev_kv || self.diff,
            progress_notify: self.progress_notify,
            ..<_>::default()
        })
    }
}

/// The key and the range end in the environment, as far as they are set.
fn environment_range() -> Result<Vec<OsString>, Failure> {
    let read = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    match (read("ETCDCTL_WATCH_KEY"), read("ETCDCTL_WATCH_RANGE_END")) {
        (None, Some(end)) => {
            let end = go::quoted(kv::bytes(&end));
            let text = "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END";
            Err(Failure::bad_args(format!("{text}={end}")))
        }
        (key, end) => Ok(key.into_iter().chain(end).collect()),
    }
}

#[derive(Parser)]
#[command(name = "watch", args_override_self = true)]
struct Line {
    #[command(flatten)]
    watch: Watch,
}

/// Runs a concurrent watch for each line of standard input.
async fn interactive(context: Context, from_env: &[OsString]) -> Outcome {
    stdin::reserve();
    let client = Rc::new(context.client()?);
    let out = context.out;
    let (sender, mut lines) = mpsc::unbounded();
    std::thread::spawn(move || {
        while let Some(line) = stdin::line().transpose() {
            if sender.unbounded_send(line).is_err() {
                return;
            }
        }
    });
    let mut watches: Vec<mpsc::UnboundedSender<()>> = Vec::new();
    let (failed, mut failures) = mpsc::unbounded();
    loop {
        let next = async { Ok(lines.next().await) };
        let failure = async {
            match failures.next().await {
                Some(failure) => Err(failure),
                None => Ok(None),
            }
        };
        let Some(line) = futures_lite::future::or(next, failure).await? else {
            let text = "error reading watch request line: EOF";
            return Err(Failure::new(Code::InvalidInput, text));
        };
        let line = line?;
        let Ok(words) = words::split(&line).inspect_err(|why| {
            eprintln!("Invalid command {line} ({why})");
        }) else {
            continue;
        };
        match words.first().and_then(|word| word.to_str()) {
            None => eprintln!("Invalid command: {line} (watch and progress supported)"),
            Some("watch") if words.len() < 2 && from_env.is_empty() => {
                eprintln!("Invalid command {line} (command type or key is not provided)");
            }
            Some("watch") => {
                let has_separator = words.last().is_some_and(|word| word == "--");
                let parsed = words::parse::<Line>(words);
                let watch = parsed.map_err(|error| Failure::bad_args(error.to_string()))?.watch;
                let request = watch.request(from_env, has_separator)?;
                let (progress, progress_requests) = mpsc::unbounded();
                watches.push(progress);
                let client = Rc::clone(&client);
                let out = out.clone();
                let failed = failed.clone();
                tokio::task::spawn_local(async move {
                    let followed = async {
                        let feed = Feed::open_endless(client, request).await?;
                        follow(&out, feed, &watch, Some(progress_requests)).await
                    };
                    if let Err(failure) = followed.await {
                        // Sending fails only if the process is already exiting.
                        let _ = failed.unbounded_send(failure);
                    }
                });
            }
            Some("progress") if words.len() == 1 => {
                watches.retain(|progress| progress.unbounded_send(()).is_ok());
            }
            Some(_) => eprintln!("Invalid command {line} (only support watch)"),
        }
    }
}

/// Prints changes until the server cancels the watch. Each message on `progress_requests` triggers
/// a progress request.
async fn follow(
    out: &Printer,
    mut feed: Feed,
    watch: &Watch,
    mut progress_requests: Option<mpsc::UnboundedReceiver<()>>,
) -> Outcome {
    loop {
        let request_progress = async {
            if let Some(progress_requests) = &mut progress_requests
                && progress_requests.next().await.is_some()
            {
                return Ok(None);
            }
            std::future::pending().await
        };
        let next = async { feed.next().await.map(Some) };
        let Some(response) = futures_lite::future::or(next, request_progress).await? else {
            feed.request_progress();
            continue;
        };
        if response.canceled {
            eprintln!("watch was canceled ({})", reason(&response));
        }
        let header = response.header.unwrap_or_default();
        if response.events.is_empty() && !response.canceled {
            // A stream that is about to fail reports its progress unasked.
            if !watch.progress_notify && progress_requests.is_none() {
                continue;
            }
            out.line(format_args!("progress notify: {}", header.revision))?;
        }
        show(out, &response, watch.diff)?;
        out.flush()?;
        for event in &response.events {
            execute(&watch.command, header.revision, event).await?;
        }
        if response.canceled {
            return Ok(());
        }
    }
}

fn reason(response: &WatchResponse) -> String {
    match response.cancel_reason.as_str() {
        _ if response.compact_revision != 0 => {
            "etcdserver: mvcc: required revision has been compacted".into()
        }
        "" => "etcdserver: mvcc: required revision is a future revision".into(),
        reason => reason.to_owned(),
    }
}

fn show(out: &Printer, response: &WatchResponse, is_diff: bool) -> Outcome {
    match out.format() {
        Format::Simple if is_diff => {
            let changes = response.events.iter();
            changes.map(readable::change).try_for_each(|text| out.bytes(text.as_bytes()))
        }
        Format::Simple => response.events.iter().try_for_each(|event| {
            out.line(event.r#type().as_str_name())?;
            event.prev_kv.iter().chain(&event.kv).try_for_each(|kv| out.pair(kv))
        }),
        Format::Fields => {
            out.header(response.header())?;
            response.events.iter().try_for_each(|event| {
                out.field("Type", event.r#type().as_str_name())?;
                event.prev_kv.iter().try_for_each(|kv| out.fields("Prev", kv))?;
                event.kv.iter().try_for_each(|kv| out.fields("", kv))
            })
        }
        // These field names come from a struct in etcd's client.
        Format::Json => {
            let mut fields = value(response);
            let mut take = |name: &str| fields.get_mut(name).map_or(Value::Null, Value::take);
            out.json(&json!({
                "Header": take("header"),
                "Events": take("events"),
                "CompactRevision": response.compact_revision,
                "Canceled": response.canceled,
                "Created": response.created,
                "CancelReason": "",
            }))
        }
        _ => {
            let without = WatchResponse {
                watch_id: 0,
                cancel_reason: String::new(),
                fragment: false,
                ..response.clone()
            };
            out.message(&without)
        }
    }
}

/// Runs the watch's command, if any, and waits for it to exit.
async fn execute(command: &[OsString], revision: i64, event: &Event) -> Outcome {
    let [program, words @ ..] = command else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();
    let mut child = Command::new(program);
    child
        .args(words)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", format!("{:?}", event.r#type().as_str_name()))
        .env("ETCD_WATCH_KEY", go::quoted(&kv.key))
        .env("ETCD_WATCH_VALUE", go::quoted(&kv.value));
    let outcome = process::run(child).await;
    outcome.map_err(|failure| {
        let words: Vec<_> = command.iter().map(|word| go::quoted(kv::bytes(word))).collect();
        eprintln!("command [{}] error ({failure})", words.join(" "));
        Failure::AlreadyPrinted
    })
}

/// A watch that delivers a key range's changes in order and without gaps, reconnecting as needed.
pub struct Feed {
    /// The request that reopens the watch after the changes received so far.
    request: WatchCreateRequest,
    stream: Resumable,
}

impl Feed {
    /// For a command that ends by itself. The feed fails after an outage of `--command-timeout`.
    pub async fn open(client: Rc<Client>, request: WatchCreateRequest) -> Result<Feed, Error> {
        Feed::open_with(Reconnect::within_command_timeout(&client), request).await
    }

    /// Returns a feed that outlasts any outage.
    pub async fn open_endless(
        client: Rc<Client>,
        request: WatchCreateRequest,
    ) -> Result<Feed, Error> {
        Feed::open_with(Reconnect::new(&client, "cannot watch"), request).await
    }

    async fn open_with(reconnect: Reconnect, request: WatchCreateRequest) -> Result<Feed, Error> {
        let stream =
            Resumable::open(reconnect, WatchRequest::PATH, &create(&request), false).await?;
        Ok(Feed { request, stream })
    }

    /// Returns the next response: events, a progress notification, or a final one with `canceled`
    /// set. Cancel safe.
    pub async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let Some(response) = self.stream.next::<WatchResponse>().await? else {
                self.stream.reopen(Error::Broken("the watch was closed".into()))?;
                continue;
            };
            if response.canceled {
                let message = response.cancel_reason.clone();
                let error = Error::Status { code: UNAUTHENTICATED, message };
                // This succeeds only if the watch was canceled for its token.
                if self.stream.reopen(error).is_ok() {
                    continue;
                }
                return Ok(response);
            }
            let next = response.header().revision + 1;
            let start = self.request.start_revision;
            self.request.start_revision =
                match response.events.last().and_then(|event| event.kv.as_ref()) {
                    Some(kv) => kv.mod_revision + 1,
                    // The changes since `start` are still to come.
                    None if response.created && start != 0 => start,
                    None => start.max(next),
                };
            self.stream.resume_with(&create(&self.request));
            if !response.created {
                return Ok(response);
            }
        }
    }

    /// Requests a progress notification, which arrives as a response without events.
    pub fn request_progress(&mut self) {
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        self.stream.send(&WatchRequest { request_union: Some(request) });
    }
}

fn create(request: &WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request.clone())) }
}
