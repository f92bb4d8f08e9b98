//! Commands that are sent to each member separately: `endpoint` and `defrag`.

use std::time::Instant;

use clap::Subcommand;
use cored_proto::etcdserverpb::AlarmMember;
use cored_proto::etcdserverpb::alarm_request::AlarmAction;
use cored_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, HashKvRequest, HashKvResponse, MemberListRequest,
    RangeRequest, StatusRequest, StatusResponse,
};
use futures_channel::mpsc;
use futures_lite::StreamExt as _;
use serde_json::json;

use crate::Name;
use crate::client::{Client, Error};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::go;
use crate::print::{Format, Outcome, Printer, size, value};

/// Queries individual members.
#[derive(clap::Args, Debug)]
pub struct Endpoint {
    /// Use all members of the cluster instead of --endpoints.
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    what: EndpointCommand,
}

#[derive(Subcommand, Debug)]
enum EndpointCommand {
    /// Checks the health of each member.
    Health,
    /// Shows each member's version, size and role.
    Status,
    /// Shows the hash of each member's data. All members have the same hash at the same revision.
    Hashkv {
        /// Hash the data up to this revision [default: latest].
        #[arg(long, value_parser = go::parse_int, default_value = "0", hide_default_value = true)]
        rev: i64,
    },
}

impl Endpoint {
    pub async fn run(self, context: Context) -> Outcome {
        let client = context.client()?;
        let endpoints = endpoints(&client, self.cluster).await?;
        match self.what {
            EndpointCommand::Health => health(&context.out, &client, &endpoints).await,
            EndpointCommand::Status => {
                let mut found = Vec::new();
                for endpoint in &endpoints {
                    match client.only(endpoint).call(&StatusRequest {}).await {
                        Ok(mut status) => {
                            if Name::new() != Name::Coredctl {
                                // etcdctl does not know these fields.
                                status.cored_version.clear();
                                status.cored_cluster_version.clear();
                                status.cored_storage_version.clear();
                            }
                            found.push((endpoint, status));
                        }
                        Err(error) => {
                            let text = "Failed to get the status of endpoint";
                            eprintln!("{text} {endpoint} ({error})");
                        }
                    }
                }
                show_status(&context.out, &found)?;
                if found.len() < endpoints.len() { Err(Failure::AlreadyPrinted) } else { Ok(()) }
            }
            EndpointCommand::Hashkv { rev } => {
                let (mut found, mut last) = (Vec::new(), Ok(()));
                for endpoint in &endpoints {
                    let request = HashKvRequest { revision: rev };
                    match client.only(endpoint).call(&request).await {
                        Ok(hash) => found.push((endpoint, hash)),
                        Err(error) => {
                            eprintln!("Failed to get the hash of endpoint {endpoint} ({error})");
                            last = Err(error.into());
                        }
                    }
                }
                show_hashes(&context.out, &found)?;
                last
            }
        }
    }
}

/// Defragments members to reclaim disk space.
#[derive(clap::Args, Debug)]
pub struct Defrag {
    /// Use all members of the cluster instead of --endpoints.
    #[arg(long)]
    cluster: bool,
}

impl Defrag {
    pub async fn run(self, context: Context) -> Outcome {
        let client = context.client()?;
        let mut done = Ok(());
        for endpoint in &endpoints(&client, self.cluster).await? {
            let started = Instant::now();
            let response = client.only(endpoint).call(&DefragmentRequest {}).await;
            let took = go::duration(started.elapsed());
            match response {
                Ok(_) => {
                    let text = "Finished defragmenting etcd member";
                    context.out.line(format_args!("{text}[{endpoint}]. took {took}"))?;
                    context.out.flush()?;
                }
                Err(error) => {
                    let text = "Failed to defragment etcd member";
                    eprintln!("{text}[{endpoint}]. took {took}. ({error})");
                    done = Err(Failure::AlreadyPrinted);
                }
            }
        }
        done
    }
}

/// Returns the configured endpoints, or those of all members if `is_cluster`.
pub async fn endpoints(client: &Client, is_cluster: bool) -> Result<Vec<String>, Failure> {
    if !is_cluster {
        return Ok(client.settings().endpoints.clone());
    }
    let members = client.call(&MemberListRequest { linearizable: true }).await;
    let members = members.map_err(|error| {
        let text = "failed to fetch endpoints from etcd cluster member list: ";
        Failure::from(error).within(text, "")
    })?;
    Ok(members.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

struct Health {
    endpoint: String,
    took: String,
    /// Empty if the endpoint is healthy.
    error: String,
}

/// Checks all members concurrently.
async fn health(out: &Printer, client: &Client, endpoints: &[String]) -> Outcome {
    let (sender, responses) = mpsc::unbounded();
    for endpoint in endpoints {
        let (client, sender, endpoint) = (client.only(endpoint), sender.clone(), endpoint.clone());
        tokio::task::spawn_local(async move {
            let started = Instant::now();
            let error = check(&client).await.err().unwrap_or_default();
            let took = go::duration(started.elapsed());
            // Cannot fail: the receiver waits for every sender.
            let _ = sender.unbounded_send(Health { endpoint, took, error });
        });
    }
    drop(sender);
    let responses: Vec<Health> = responses.collect().await;
    match out.format() {
        Format::Simple => {
            for Health { endpoint, took, error } in &responses {
                if error.is_empty() {
                    let text = "is healthy: successfully committed proposal: took =";
                    out.line(format_args!("{endpoint} {text} {took}"))?;
                } else {
                    eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
                }
            }
        }
        Format::Fields => {
            for Health { endpoint, took, error } in &responses {
                out.line(format_args!("\"Endpoint\" : {}", go::quoted(&endpoint)))?;
                out.line(format_args!("\"Health\" : {}", error.is_empty()))?;
                out.line(format_args!("\"Took\" : {took}\n\"Error\" : {error}\n"))?;
            }
        }
        Format::Json => {
            let all = responses.iter().map(|Health { endpoint, took, error }| {
                let health = error.is_empty();
                let mut fields = json!({"endpoint": endpoint, "health": health, "took": took});
                if !health {
                    fields["error"] = error.as_str().into();
                }
                fields
            });
            out.json(&all.collect())?;
        }
        Format::Table => {
            let rows = responses.iter().map(|Health { endpoint, took, error }| {
                let health = error.is_empty().to_string();
                vec![endpoint.clone(), health, took.clone(), error.clone()]
            });
            let rows: Vec<_> = rows.collect();
            out.table(&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], &rows)?;
        }
        _ => return Err(out.unsupported()),
    }
    if responses.iter().any(|health| !health.error.is_empty()) {
        return Err(Failure::new(Code::Error, "unhealthy cluster"));
    }
    Ok(())
}

/// A member is healthy if it can serve a linearizable read and no alarm is active.
async fn check(client: &Client) -> Result<(), String> {
    match client.call(&RangeRequest { key: "health".into(), ..<_>::default() }).await {
        // Being denied permission also required a quorum, so the member counts as healthy.
        Err(Error::Status { message, .. }) if message == "etcdserver: permission denied" => {}
        response => drop(response.map_err(|error| error.to_string())?),
    }
    let request = AlarmRequest { action: AlarmAction::Get.into(), ..<_>::default() };
    let response = client.call(&request).await;
    let alarms = response.map_err(|_| "Unable to fetch the alarm list".to_owned())?.alarms;
    if alarms.is_empty() {
        return Ok(());
    }
    let name = |alarm: &AlarmMember| match alarm.alarm() {
        _ if cored_store::standby::is_fence(alarm) => "FENCED ",
        AlarmType::Nospace => "NOSPACE ",
        AlarmType::Corrupt => "CORRUPT ",
        AlarmType::None => "UNKNOWN ",
    };
    let names: String = alarms.iter().map(name).collect();
    Err(format!("Active Alarm(s): {names}"))
}

fn show_status(out: &Printer, found: &[(&String, StatusResponse)]) -> Outcome {
    match out.format() {
        Format::Simple => lines(out, found.iter().map(status_row)),
        Format::Table => {
            const NAMES: [&str; 16] = [
                "ENDPOINT",
                "ID",
                "VERSION",
                "STORAGE VERSION",
                "DB SIZE",
                "IN USE",
                "PERCENTAGE NOT IN USE",
                "QUOTA",
                "IS LEADER",
                "IS LEARNER",
                "RAFT TERM",
                "RAFT INDEX",
                "RAFT APPLIED INDEX",
                "ERRORS",
                "DOWNGRADE TARGET VERSION",
                "DOWNGRADE ENABLED",
            ];
            let row = |status: &(&String, StatusResponse)| {
                let mut row = status_row(status);
                let StatusResponse { cored_version, cored_storage_version, .. } = &status.1;
                for (at, own) in [(2, cored_version), (3, cored_storage_version)] {
                    if !own.is_empty() {
                        row[at] = format!("{} (cored {own})", row[at]);
                    }
                }
                row
            };
            out.table(&NAMES, &found.iter().map(row).collect::<Vec<_>>())
        }
        Format::Fields => found.iter().try_for_each(|(endpoint, status)| {
            let quoted = |text: &str| go::quoted(&text);
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            out.header(status.header.as_ref())?;
            out.line(format_args!("\"Version\" : {}", quoted(&status.version)))?;
            if !status.cored_version.is_empty() {
                out.line(format_args!("\"CoredVersion\" : {}", quoted(&status.cored_version)))?;
                let cluster = quoted(&status.cored_cluster_version);
                out.line(format_args!("\"CoredClusterVersion\" : {cluster}"))?;
                let storage = quoted(&status.cored_storage_version);
                out.line(format_args!("\"CoredStorageVersion\" : {storage}"))?;
            }
            out.line(format_args!("\"StorageVersion\" : {}", quoted(&status.storage_version)))?;
            out.line(format_args!("\"DBSize\" : {}", status.db_size))?;
            out.line(format_args!("\"DBSizeInUse\" : {}", status.db_size_in_use))?;
            out.line(format_args!("\"DBSizeQuota\" : {}", status.db_size_quota))?;
            out.line(format_args!("\"Leader\" : {}", status.leader))?;
            out.line(format_args!("\"IsLearner\" : {}", status.is_learner))?;
            out.line(format_args!("\"RaftIndex\" : {}", status.raft_index))?;
            out.line(format_args!("\"RaftAppliedIndex\" : {}", status.raft_applied_index))?;
            out.line(format_args!("\"Errors\" : [{}]", status.errors.join(" ")))?;
            out.line(format_args!("\"Endpoint\" : {}", quoted(endpoint)))?;
            let target = quoted(&downgrade.target_version);
            out.line(format_args!("\"DowngradeTargetVersion\" : {target}"))?;
            out.line(format_args!("\"DowngradeEnabled\" : {}\n", downgrade.enabled))
        }),
        Format::Json => objects(
            out,
            found,
            |(endpoint, status)| json!({"Endpoint": endpoint, "Status": value(status)}),
        ),
        _ => Err(out.unsupported()),
    }
}

fn status_row((endpoint, status): &(&String, StatusResponse)) -> Vec<String> {
    let bytes = |bytes: i64| size(bytes.unsigned_abs());
    let member = status.header.unwrap_or_default().member_id;
    let used = (status.db_size_in_use * 100).checked_div(status.db_size).unwrap_or(100);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        (*endpoint).clone(),
        format!("{member:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        bytes(status.db_size),
        bytes(status.db_size_in_use),
        format!("{}%", 100 - used),
        match status.db_size_quota {
            ..0 => "none".to_owned(),
            quota => bytes(quota),
        },
        (status.leader == member).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn show_hashes(out: &Printer, found: &[(&String, HashKvResponse)]) -> Outcome {
    let row = |(endpoint, hash): &(&String, HashKvResponse)| {
        vec![(*endpoint).clone(), hash.hash.to_string(), hash.hash_revision.to_string()]
    };
    match out.format() {
        Format::Simple => lines(out, found.iter().map(row)),
        Format::Table => {
            let rows: Vec<_> = found.iter().map(row).collect();
            out.table(&["ENDPOINT", "HASH", "HASH REVISION"], &rows)
        }
        Format::Fields => found.iter().try_for_each(|(endpoint, hash)| {
            out.header(hash.header.as_ref())?;
            out.line(format_args!("\"Endpoint\" : {}", go::quoted(&endpoint)))?;
            out.line(format_args!("\"Hash\" : {}", hash.hash))?;
            out.line(format_args!("\"HashRevision\" : {}\n", hash.hash_revision))
        }),
        Format::Json => objects(
            out,
            found,
            |(endpoint, hash)| json!({"Endpoint": endpoint, "HashKV": value(hash)}),
        ),
        _ => Err(out.unsupported()),
    }
}

fn lines(out: &Printer, mut rows: impl Iterator<Item = Vec<String>>) -> Outcome {
    rows.try_for_each(|row| out.line(format_args!("{}", row.join(", "))))
}

/// Prints a JSON array. Go prints an empty one as `null`.
fn objects<T>(out: &Printer, found: &[T], each: impl Fn(&T) -> serde_json::Value) -> Outcome {
    match found {
        [] => out.json(&serde_json::Value::Null),
        found => out.json(&found.iter().map(each).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_quota_is_shown_as_none() {
        let status = StatusResponse { db_size_quota: -1, ..StatusResponse::default() };
        assert!(status_row(&(&String::new(), status)).contains(&"none".to_owned()));
    }
}
