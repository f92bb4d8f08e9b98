//! Commands that are sent to each member separately: `endpoint` and `defrag`.

use std::time::Instant;

use clap::Subcommand;
use cored_proto::etcdserverpb::AlarmMember;
use cored_proto::etcdserverpb::alarm_request::AlarmAction;
use cored_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, HashKvRequest, HashKvResponse, MemberListRequest,
    RangeRequest, StatusRequest, StatusResponse,
};
use serde_json::json;

use crate::Name;
use crate::client::{Client, Error, Response};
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
                                status.cored_incarnation = 0;
                                status.cored_history_end = None;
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
                let mut found = Vec::new();
                let mut last = Ok(());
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
                    context.out.line_now(format_args!("{text}[{endpoint}]. took {took}"))?;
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
    let timed_check = async |endpoint: &String| {
        let started = Instant::now();
        let error = check(&client.only(endpoint)).await.err().unwrap_or_default();
        Health { endpoint: endpoint.clone(), took: go::duration(started.elapsed()), error }
    };
    let responses = cored_follow::all(endpoints.iter().map(&timed_check)).await;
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
                out.field("Endpoint", go::quoted(endpoint))?;
                out.field("Health", error.is_empty())?;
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
        response => {
            response.map_err(|error| error.to_string())?;
        }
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
        AlarmType::None | AlarmType::Fenced => "UNKNOWN ",
    };
    let names: String = alarms.iter().map(name).collect();
    Err(format!("Active Alarm(s): {names}"))
}

fn show_status(out: &Printer, found: &[(&String, StatusResponse)]) -> Outcome {
    match out.format() {
        Format::Simple => out
            .lines(found.iter().map(|(endpoint, status)| status_row(endpoint, status).join(", "))),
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
            let row = |(endpoint, status): &(&String, StatusResponse)| {
                let mut row = status_row(endpoint, status);
                let StatusResponse { cored_version, cored_storage_version, .. } = status;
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
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            out.header(status.header())?;
            out.field("Version", go::quoted(&status.version))?;
            if !status.cored_version.is_empty() {
                out.field("CoredVersion", go::quoted(&status.cored_version))?;
                out.field("CoredClusterVersion", go::quoted(&status.cored_cluster_version))?;
                out.field("CoredStorageVersion", go::quoted(&status.cored_storage_version))?;
                out.field("CoredIncarnation", status.cored_incarnation)?;
            }
            out.field("StorageVersion", go::quoted(&status.storage_version))?;
            out.field("DBSize", status.db_size)?;
            out.field("DBSizeInUse", status.db_size_in_use)?;
            out.field("DBSizeQuota", status.db_size_quota)?;
            out.field("Leader", status.leader)?;
            out.field("IsLearner", status.is_learner)?;
            out.field("RaftIndex", status.raft_index)?;
            out.field("RaftAppliedIndex", status.raft_applied_index)?;
            out.line(format_args!("\"Errors\" : [{}]", status.errors.join(" ")))?;
            out.field("Endpoint", go::quoted(endpoint))?;
            out.field("DowngradeTargetVersion", go::quoted(&downgrade.target_version))?;
            out.line(format_args!("\"DowngradeEnabled\" : {}\n", downgrade.enabled))
        }),
        Format::Json => objects(out, found, "Status"),
        _ => Err(out.unsupported()),
    }
}

fn status_row(endpoint: &str, status: &StatusResponse) -> Vec<String> {
    let bytes = |bytes: i64| size(bytes.unsigned_abs());
    let member = status.header.unwrap_or_default().member_id;
    let used = (status.db_size_in_use * 100).checked_div(status.db_size).unwrap_or(100);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_owned(),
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
        Format::Simple | Format::Table => {
            let rows: Vec<_> = found.iter().map(row).collect();
            out.rows(&["ENDPOINT", "HASH", "HASH REVISION"], &rows)
        }
        Format::Fields => found.iter().try_for_each(|(endpoint, hash)| {
            out.header(hash.header())?;
            out.field("Endpoint", go::quoted(endpoint))?;
            out.field("Hash", hash.hash)?;
            out.line(format_args!("\"HashRevision\" : {}\n", hash.hash_revision))
        }),
        Format::Json => objects(out, found, "HashKV"),
        _ => Err(out.unsupported()),
    }
}

/// Prints a JSON array with each endpoint and its response, under `name`. Go prints an empty array
/// as `null`.
fn objects(out: &Printer, found: &[(&String, impl Response)], name: &str) -> Outcome {
    let all = found.iter().map(|(endpoint, it)| json!({"Endpoint": endpoint, name: value(it)}));
    out.json(&if found.is_empty() { serde_json::Value::Null } else { all.collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_quota_is_shown_as_none() {
        let status = StatusResponse { db_size_quota: -1, ..StatusResponse::default() };
        assert!(status_row("", &status).contains(&"none".to_owned()));
    }
}
