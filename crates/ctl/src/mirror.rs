//! `make-mirror`: copies keys and all later changes to another cluster.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgAction, Args};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use cored_proto::mvccpb::Event;
use cored_proto::mvccpb::event::EventType;

use crate::client::flags::{TlsFlags, credentials};
use crate::client::{Call, Client, Settings};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::paging::Pages;
use crate::print::Outcome;
use crate::reconnect::Reconnect;
use crate::watch::Feed;
use crate::{go, kv};

/// Copies keys and all later changes to another cluster.
#[derive(Args, Debug)]
pub struct MakeMirror {
    /// A member of the destination cluster.
    #[arg(value_name = "HOST:PORT")]
    words: Vec<String>,
    /// Copy only keys with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Copy only the changes since this revision.
    #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true)]
    rev: i64,
    /// Maximum number of changes per transaction.
    #[arg(long, default_value_t = 128)]
    max_txn_ops: usize,
    /// Replace --prefix with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_prefix: String,
    /// Strip --prefix from the keys.
    #[arg(long)]
    no_dest_prefix: bool,
    /// CA bundle for verifying the destination.
    #[arg(long, value_name = "FILE")]
    dest_cacert: Option<PathBuf>,
    /// Client certificate for the destination.
    #[arg(long, value_name = "FILE")]
    dest_cert: Option<PathBuf>,
    /// Private key for --dest-cert.
    #[arg(long, value_name = "FILE")]
    dest_key: Option<PathBuf>,
    /// Set to false to use TLS for the destination even without a certificate.
    #[arg(long, action = ArgAction::Set, value_parser = go::parse_bool, num_args = 0..=1,
        require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL")]
    dest_insecure_transport: bool,
    /// User to authenticate as on the destination.
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    dest_user: Option<String>,
    /// Password for --dest-user.
    #[arg(long, value_name = "PASSWORD")]
    dest_password: Option<String>,
}

impl MakeMirror {
    /// Mirrors until interrupted or until an error occurs.
    pub async fn run(mut self, context: Context) -> Outcome {
        let [endpoint] = kv::exactly(&self.words, "make-mirror takes one destination argument")?;
        if self.no_dest_prefix && !self.dest_prefix.is_empty() {
            let text =
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Failure::bad_args(text));
        }
        let source = Rc::new(context.client()?);
        let secure = TlsFlags {
            cacert: self.dest_cacert.take(),
            cert: self.dest_cert.take(),
            key: self.dest_key.take(),
            skips_verification: false,
            transport: !self.dest_insecure_transport,
            server_name: None,
        };
        let endpoints = vec![endpoint.clone()];
        let prompt = || crate::terminal::prompt_secret("Destination Password: ");
        let destination = Rc::new(Client::new(Settings {
            tls: secure.files(&endpoints)?,
            tls_by_default: secure.is_requested(),
            server_name: None,
            endpoints,
            credentials: credentials(self.dest_user.take(), self.dest_password.take(), prompt)?,
            token: None,
            // No client-side limit, because the source has already accepted these values.
            send_bytes_max: cored_proto::sizes::MESSAGE_BYTES_MAX,
            ..source.settings().clone()
        }));
        if self.dest_prefix.is_empty() && !self.no_dest_prefix {
            self.dest_prefix.clone_from(&self.prefix);
        }
        let total = Rc::new(Cell::new(0_u64));
        let counted = Rc::clone(&total);
        let out = context.out;
        let report = async {
            loop {
                tokio::time::sleep(Duration::from_secs(30)).await;
                out.line_now(counted.get())?;
            }
        };
        futures_lite::future::or(self.copy(source, &destination, &total), report).await
    }

    async fn copy(
        &self,
        source: Rc<Client>,
        destination: &Rc<Client>,
        total: &Cell<u64>,
    ) -> Outcome {
        let span = kv::prefix(self.prefix.clone().into());
        let mut start_revision = self.rev;
        if self.rev <= 1 {
            let mut keys = Pages::new(&source, span.clone(), 0, false);
            let reconnect = Reconnect::new(&source, "cannot read from the source");
            while let Some(pair) = reconnect.retry(async || keys.next().await).await? {
                let key = self.key(&pair.key);
                let value = pair.value;
                write(destination, &PutRequest { key, value, ..<_>::default() }, None).await?;
                total.set(total.get() + 1);
            }
            start_revision = keys.revision + 1;
        }
        let (key, range_end) = span;
        let request = WatchCreateRequest { key, range_end, start_revision, ..<_>::default() };
        let mut feed = Feed::open_endless(source, request).await?;
        loop {
            let response = feed.next().await?;
            if response.canceled {
                let text = match response.compact_revision {
                    0 => response.cancel_reason,
                    _ => "etcdserver: mvcc: required revision has been compacted".into(),
                };
                return Err(Failure::new(Code::Error, text));
            }
            // Copy each revision in one transaction, unless it has too many changes.
            let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
            for changes in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
                for changes in changes.chunks(self.max_txn_ops.max(1)) {
                    let success = changes.iter().map(|event| self.change(event)).collect();
                    let txn = TxnRequest { success, ..<_>::default() };
                    write(destination, &txn, revision(&changes[0])).await?;
                    total.set(total.get() + changes.len() as u64);
                }
            }
        }
    }

    /// The operation that replays a change under the destination key, without a lease.
    fn change(&self, event: &Event) -> RequestOp {
        let pair = event.kv.clone().unwrap_or_default();
        let key = self.key(&pair.key);
        let request = if event.r#type() == EventType::Delete {
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..<_>::default() })
        } else {
            Request::RequestPut(PutRequest { key, value: pair.value, ..<_>::default() })
        };
        RequestOp { request: Some(request) }
    }

    /// Maps a source key to its destination key.
    fn key(&self, key: &Bytes) -> Bytes {
        [self.dest_prefix.as_bytes(), &key[self.prefix.len()..]].concat().into()
    }
}

/// Waits for the destination, and then sends `request` once. After a failure, it could still be applied
/// later than a retry and the writes that follow, and would undo those. `revision` is the source's.
async fn write(destination: &Rc<Client>, request: &impl Call, revision: Option<i64>) -> Outcome {
    let reconnect = Reconnect::new(destination, "cannot reach the destination");
    reconnect.retry(async || destination.connect().await).await?;
    let Err(error) = destination.call(request).await else { return Ok(()) };
    if let Some(revision) = revision {
        eprintln!("Warning: revision {revision} may not be copied; continue with --rev={revision}");
    }
    Err(error.into())
}
