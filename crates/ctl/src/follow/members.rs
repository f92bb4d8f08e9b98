//! Asks every member of a standby for its status. Any of them may be elected during a takeover, and
//! must then be able to lift the fence.

use cored_proto::coredpb::{StandbyStatusRequest, StandbyStatusResponse};
use cored_proto::etcdserverpb::MemberListRequest;
use futures_util::future::join_all;

use crate::client::{Client, Error, Settings};

/// What the members have responded.
pub(super) struct Members {
    pub(super) reached: Vec<Member>,
    /// One line for each member that has not.
    pub(super) silent: Vec<String>,
}

pub(super) struct Member {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) status: StandbyStatusResponse,
}

impl Members {
    /// Tries the endpoints of `client` as well as the members' own URLs, which may not be reachable
    /// from this machine. Fails if the members cannot be listed.
    pub(super) async fn ask(client: &Client) -> Result<Members, Error> {
        let listed = client.call(&MemberListRequest::default()).await?.members;
        let mut urls = client.settings().endpoints.clone();
        urls.extend(listed.iter().flat_map(|member| member.client_ur_ls.clone()));
        urls.sort();
        urls.dedup();
        let ask = async |url: &String| {
            let settings = Settings { endpoints: vec![url.clone()], ..client.settings().clone() };
            let member = Client::new(settings);
            let status = member.read_without_retries(&StandbyStatusRequest { with_writes: true });
            (status.await, member)
        };
        let mut responses: Vec<_> = urls.iter().zip(join_all(urls.iter().map(ask)).await).collect();

        let mut members = Members { reached: Vec::new(), silent: Vec::new() };
        let cluster = client.pin().get();
        for listed in listed {
            let name = crate::probe::label(&listed);
            let found = responses.iter().position(|(_, (status, member))| {
                let id = status.as_ref().ok().and_then(|it| it.header).map(|it| it.member_id);
                id == Some(listed.id) && !cluster.contradicts(member.pin().get())
            });
            if let Some((_, (Ok(status), client))) = found.map(|index| responses.remove(index)) {
                members.reached.push(Member { name, client, status });
                continue;
            }
            let why = match responses.iter().find(|(url, _)| listed.client_ur_ls.contains(url)) {
                Some((url, (Err(error), _))) => format!("{url}: {error}"),
                _ if listed.client_ur_ls.is_empty() => "it has never started".to_owned(),
                _ => "another member responds at its URLs".to_owned(),
            };
            members.silent.push(format!("member {name} cannot be checked: {why}"));
        }
        Ok(members)
    }

    /// What the leader says would block a takeover. It is empty if no leader has responded.
    pub(super) fn leader_rejections(&self) -> &[String] {
        let mut reports = self.reached.iter().filter_map(|member| member.status.report.as_ref());
        reports.find(|report| report.leads).map_or(&[], |report| &report.rejections)
    }

    /// What the members say would block a takeover, except for the `known` reasons.
    pub(super) fn rejections(&self, known: &[String]) -> Vec<String> {
        let mut lines = Vec::new();
        for Member { name, status, .. } in &self.reached {
            let reasons = status.report.iter().flat_map(|report| &report.rejections);
            let new = reasons.filter(|reason| !known.contains(reason));
            lines.extend(new.map(|reason| format!("member {name}: {reason}")));
        }
        lines
    }
}
