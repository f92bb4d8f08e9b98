//! Asks the endpoints what they are, so that a report says what it has measured.

use std::fmt;

use cored_client::{Client, Error};
use cored_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest};
use serde_json::{Value, json};

/// The cluster under load. A fact is an error if the cluster does not tell it to this user.
#[derive(Debug)]
pub struct Server {
    /// Each endpoint as the user wrote it, with its release.
    endpoints: Vec<(String, Result<Release, Error>)>,
    members: Result<Vec<Member>, Error>,
}

#[derive(Debug)]
struct Release {
    /// `cored` or `etcd`.
    name: &'static str,
    version: String,
}

/// An endpoint is unreachable, rejects the login, or belongs to another cluster than the first.
#[derive(Debug, thiserror::Error)]
#[error("connect to {endpoint}: {source}")]
pub struct EndpointError {
    endpoint: String,
    source: Error,
}

impl Server {
    /// Asks each endpoint. Afterwards, `client` is pinned to their cluster.
    pub async fn identify(client: &Client) -> Result<Server, EndpointError> {
        let mut endpoints = Vec::new();
        for endpoint in &client.settings().endpoints {
            let member = client.only(endpoint).pinned(client.pin());
            let release = match member.call(&StatusRequest {}).await {
                // cored's `version` is the release of etcd with which it is compatible.
                Ok(status) if status.cored_version.is_empty() => {
                    Ok(Release { name: "etcd", version: status.version })
                }
                Ok(status) => Ok(Release { name: "cored", version: status.cored_version }),
                Err(denial @ Error::Status { .. }) => Err(denial),
                Err(error) => {
                    let source = match error {
                        Error::Deadline { last: Some((_, cause)) } => *cause,
                        other => other,
                    };
                    return Err(EndpointError { endpoint: endpoint.clone(), source });
                }
            };
            endpoints.push((endpoint.clone(), release));
        }
        let list = client.call(&MemberListRequest { linearizable: false }).await;
        Ok(Server { endpoints, members: list.map(|list| list.members) })
    }

    #[cfg(test)]
    pub(crate) fn without_members() -> Server {
        Server { endpoints: Vec::new(), members: Ok(Vec::new()) }
    }

    /// Whether every endpoint is known to be a server of this name, `cored` or `etcd`.
    pub fn is(&self, name: &str) -> bool {
        self.endpoints.iter().all(|(_, release)| release.as_ref().is_ok_and(|it| it.name == name))
    }

    /// The distinct releases, such as `cored 0.8.0`. There are two during an upgrade.
    fn releases(&self) -> String {
        let mut releases = Vec::new();
        for (_, release) in &self.endpoints {
            releases.push(match release {
                Ok(Release { name, version }) => format!("{name} {version}"),
                Err(error) => format!("an unknown server ({error})"),
            });
        }
        releases.sort();
        releases.dedup();
        releases.join(" and ")
    }

    /// What is unknown is `null`.
    pub fn json(&self) -> Value {
        let endpoint = |(endpoint, release): &(String, Result<Release, Error>)| {
            let release = release.as_ref().ok();
            json!({
                "endpoint": endpoint,
                "name": release.map(|it| it.name), "release": release.map(|it| &it.version),
            })
        };
        let member = |member: &Member| {
            json!({
                "id": format!("{:x}", member.id), "name": member.name,
                "is_learner": member.is_learner,
            })
        };
        json!({
            "summary": self.to_string(),
            "endpoints": self.endpoints.iter().map(endpoint).collect::<Vec<_>>(),
            "members": self.members.as_ref().ok().map(|all| all.iter().map(member).collect::<Vec<_>>()),
        })
    }
}

/// For example `etcd 3.7.5 at a:2379; 3 members: a, b, c`.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints: Vec<&str> = self.endpoints.iter().map(|(text, _)| text.as_str()).collect();
        write!(f, "{} at {}; ", self.releases(), endpoints.join(", "))?;
        let members = match &self.members {
            Ok(members) => members,
            Err(error) => return write!(f, "members unknown ({error})"),
        };
        let mut names = Vec::new();
        for member in members {
            // A member has no name until it has started.
            let name = if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.clone()
            };
            names.push(if member.is_learner { format!("{name} (learner)") } else { name });
        }
        names.sort();
        let noun = if names.len() == 1 { "member" } else { "members" };
        write!(f, "{} {noun}: {}", names.len(), names.join(", "))
    }
}
