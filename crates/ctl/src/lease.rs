//! `lease`.

use std::ffi::{OsStr, OsString};
use std::rc::Rc;

use bytes::Bytes;
use clap::Subcommand;
use cored_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, ResponseHeader,
};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::client::{Client, Error, Response as _};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::go;
use crate::kv::exactly;
use crate::print::{Format, Outcome, Printer, value};
use crate::reconnect::Reconnect;
use crate::renewal::Renewal;

/// Manages leases.
#[derive(Subcommand, Debug)]
pub enum Lease {
    /// Creates a lease.
    Grant {
        /// Time to live: seconds, or a duration such as 10m or 7d.
        #[arg(value_name = "TTL")]
        words: Vec<String>,
    },
    /// Revokes a lease and deletes its keys.
    Revoke {
        /// Lease ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<String>,
    },
    /// Shows a lease's remaining time to live.
    Timetolive {
        /// Lease ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<String>,
        /// Show the lease of this key, instead of an ID.
        #[arg(long, value_name = "KEY", conflicts_with = "words")]
        of_key: Option<OsString>,
        /// Also show the attached keys.
        #[arg(long)]
        keys: bool,
    },
    /// Lists all leases.
    List,
    /// Keeps a lease alive until this command is stopped.
    KeepAlive {
        /// Lease ID, in hexadecimal.
        #[arg(value_name = "ID")]
        words: Vec<String>,
        /// Renew the lease once and exit.
        #[arg(long)]
        once: bool,
    },
}

impl Lease {
    pub async fn run(self, context: Context) -> Outcome {
        let out = &context.out;
        match self {
            Lease::Grant { words } => {
                let [ttl] = exactly(&words, "lease grant command needs TTL argument")?;
                let ttl = go::parse_seconds(ttl);
                let ttl = ttl.map_err(|why| Failure::bad_args(format!("bad TTL ({why})")))?;
                let granted = context.client()?.call(&LeaseGrantRequest { ttl, id: 0 }).await;
                let granted = granted
                    .map_err(|error| Failure::from(error).within("failed to grant lease (", ")"))?;
                let id = granted.id;
                let ttl = granted.ttl;
                let header = granted.header;
                match out.format() {
                    Format::Simple => {
                        out.line(format_args!("lease {id:016x} granted with TTL({ttl}s)"))
                    }
                    _ => show(out, header, id, ttl, json!({"Error": granted.error})),
                }
            }
            Lease::Revoke { words } => {
                let id = id(exactly(&words, "lease revoke command needs 1 argument")?)?;
                let revoked = context.client()?.call(&LeaseRevokeRequest { id }).await;
                let revoked = revoked.map_err(|error| {
                    Failure::from(error).within("failed to revoke lease (", ")")
                })?;
                out.done(&format!("lease {id:016x} revoked"), &revoked)
            }
            Lease::Timetolive { of_key: Some(key), keys, .. } => {
                let client = context.client()?;
                let request = LeaseTimeToLiveRequest { id: lease_of(&client, &key).await?, keys };
                time_to_live(out, &client.call(&request).await?, keys)
            }
            Lease::Timetolive { words, of_key: None, keys } => {
                let id =
                    id(exactly(&words, "lease timetolive command needs lease ID as argument")?)?;
                let request = LeaseTimeToLiveRequest { id, keys };
                let response = context.client()?.call(&request).await.map_err(connection)?;
                time_to_live(out, &response, keys)
            }
            Lease::List => {
                let response = context.client()?.call(&LeaseLeasesRequest {}).await;
                let response = response.map_err(connection)?;
                match out.format() {
                    Format::Simple => {
                        out.line(format_args!("found {} leases", response.leases.len()))?;
                        out.lines(response.leases.iter().map(|lease| format!("{:016x}", lease.id)))
                    }
                    Format::Fields => {
                        out.header(response.header())?;
                        response.leases.iter().try_for_each(|lease| out.lease("ID", lease.id))
                    }
                    Format::Json => {
                        let ids = response.leases.iter().map(|lease| json!({"id": lease.id}));
                        let ids = json!({"leases": ids.collect::<Vec<_>>()});
                        out.json(&flat(response.header, ids))
                    }
                    _ => only_header(out, response.header),
                }
            }
            Lease::KeepAlive { words, once } => {
                let id =
                    id(exactly(&words, "lease keep-alive command needs lease ID as argument")?)?;
                keep_alive(out, &Rc::new(context.client()?), id, once).await
            }
        }
    }
}

async fn lease_of(client: &Client, key: &OsStr) -> Result<i64, Failure> {
    let key = Bytes::copy_from_slice(key.as_encoded_bytes());
    let name = go::quoted(&key);
    // With `keys_only`, etcd omits the lease.
    let found = client.call(&RangeRequest { key, ..RangeRequest::default() }).await?;
    match found.kvs.first() {
        None => Err(Failure::new(Code::Error, format!("the key {name} does not exist"))),
        Some(kv) if kv.lease == 0 => {
            Err(Failure::new(Code::Error, format!("the key {name} has no lease")))
        }
        Some(kv) => Ok(kv.lease),
    }
}

/// Renews a lease once, or until it expires or is revoked. Fails if an outage outlasts its TTL.
async fn keep_alive(out: &Printer, client: &Rc<Client>, id: i64, once: bool) -> Outcome {
    let reconnect = Reconnect::new(client, "cannot renew the lease");
    let mut renewal = Renewal::once(client, id).await.map_err(connection)?;
    loop {
        let response = &renewal.response;
        let is_simple = out.format() == Format::Simple;
        match response.ttl {
            ..=0 if once => {
                let text = "etcdserver: requested lease not found";
                return Err(Failure::new(Code::BadConnection, text));
            }
            ..=0 if is_simple => {
                return out.line(format_args!("lease {id:016x} expired or revoked."));
            }
            ..=0 => return Ok(()),
            ttl if is_simple => {
                out.line(format_args!("lease {id:016x} keepalived with TTL({ttl})"))?;
            }
            ttl => show(out, response.header, id, ttl, json!({}))?,
        }
        out.flush()?;
        if once {
            return Ok(());
        }
        let interval = renewal.ttl() / 3;
        sleep(interval.saturating_sub(renewal.age())).await;
        // After a pause of this process, the server can still tell whether the lease exists.
        let left = renewal.ttl().saturating_sub(renewal.age()).max(interval);
        let Ok(next) = timeout(left, renewal.next(&reconnect)).await else {
            let text = format!("lease {id:016x} was not renewed within its TTL");
            return Err(Failure::new(Code::BadConnection, text));
        };
        renewal = next.map_err(connection)?;
    }
}

fn id([text]: &[String; 1]) -> Result<i64, Failure> {
    let id = go::parse_signed(text, 16);
    id.map_err(|why| Failure::bad_args(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}

fn connection(error: Error) -> Failure {
    Failure::call(Code::BadConnection, &error)
}

fn time_to_live(out: &Printer, response: &LeaseTimeToLiveResponse, keys: bool) -> Outcome {
    let &LeaseTimeToLiveResponse { id, ttl, granted_ttl, header, .. } = response;
    match out.format() {
        Format::Simple if granted_ttl == 0 && ttl == -1 => {
            out.line(format_args!("lease {id:016x} already expired"))
        }
        Format::Simple => {
            let text =
                format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)");
            out.bytes(text.as_bytes())?;
            if keys {
                out.bytes(b", attached keys([")?;
                out.words(&response.keys)?;
                out.bytes(b"])")?;
            }
            out.bytes(b"\n")
        }
        Format::Fields => {
            show(out, header, id, ttl, json!({}))?;
            out.field("GrantedTTL", granted_ttl)?;
            response.keys.iter().try_for_each(|key| out.field("Key", go::quoted(key)))
        }
        Format::Json => {
            let keys = value(response).get_mut("keys").map_or(Value::Null, Value::take);
            let fields = json!({"id": id, "ttl": ttl, "granted-ttl": granted_ttl, "keys": keys});
            out.json(&flat(header, fields))
        }
        _ => only_header(out, header),
    }
}

/// Prints a lease response with an ID and TTL. etcdctl prints its client library's structs instead
/// of the API messages, so in JSON the header's fields are at the top level, and in protobuf only
/// the header appears.
fn show(out: &Printer, header: Option<ResponseHeader>, id: i64, ttl: i64, more: Value) -> Outcome {
    match out.format() {
        Format::Fields => {
            out.header(header.unwrap_or_default())?;
            out.lease("ID", id)?;
            out.field("TTL", ttl)
        }
        Format::Json => out.json(&flat(header, joined(json!({"ID": id, "TTL": ttl}), more))),
        _ => only_header(out, header),
    }
}

fn only_header(out: &Printer, header: Option<ResponseHeader>) -> Outcome {
    match out.format() {
        Format::Protobuf => out.bytes(&header.unwrap_or_default().encode_to_vec()),
        _ => Err(out.unsupported()),
    }
}

/// Returns the header's fields followed by `fields`.
fn flat(header: Option<ResponseHeader>, fields: Value) -> Value {
    let response = LeaseKeepAliveResponse { header, ..<_>::default() };
    joined(value(&response).get_mut("header").map_or(json!({}), Value::take), fields)
}

/// Joins the fields of two JSON objects.
fn joined(mut first: Value, mut second: Value) -> Value {
    first.as_object_mut().expect("an object").append(second.as_object_mut().expect("an object"));
    first
}
