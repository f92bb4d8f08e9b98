//! Finds out whether any member of a cluster that seems lost still runs. A closed or silent client
//! port proves little, so each member is also tried at its peer port.

use std::fmt;
use std::net::IpAddr;

use cored_client::{Down, Reason};
use cored_follow::all;
use cored_handshake::{Hello, Kind};
use cored_proto::etcdserverpb as pb;

use crate::client::Client;

/// What was observed at one URL.
#[derive(Clone, Debug)]
pub struct ProbeResult {
    pub url: String,
    pub seen: Seen,
}

#[derive(Clone, Debug)]
pub enum Seen {
    Serving(pb::ResponseHeader),
    Down(Down),
    /// The member responds at this peer URL, but at none of its client URLs.
    OnlyToPeers,
    /// A member's old address now belongs to something else.
    Unrelated,
}

impl ProbeResult {
    pub fn has_no_quorum(&self) -> bool {
        matches!(self.seen, Seen::Down(Down::NoQuorum))
    }

    /// Whether the cluster may accept writes, for all that this shows.
    pub fn may_serve(&self) -> bool {
        matches!(self.seen, Seen::Serving(_) | Seen::Down(Down::Rejected(..)) | Seen::OnlyToPeers)
    }
}

impl fmt::Display for ProbeResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = &self.url;
        match &self.seen {
            Seen::Serving(_) => write!(f, "{url} is serving"),
            Seen::Down(down) => write!(f, "{url} {down}"),
            Seen::OnlyToPeers => write!(
                f,
                "{url} responds, so that member may be running while its client port is blocked or has another URL"
            ),
            Seen::Unrelated => write!(f, "{url} belongs to another service"),
        }
    }
}

/// Probes `endpoints` and all URLs of `members` concurrently. `cluster_id` is 0 if it is unknown.
pub async fn survey(
    client: &Client,
    endpoints: &[String],
    members: &[pb::Member],
    cluster_id: u64,
) -> Vec<ProbeResult> {
    // Members advertise `localhost` by default. Elsewhere, only the cluster ID shows who responds there.
    let is_local = endpoints.iter().any(|url| is_loopback(url));
    let is_usable = |url: &&String| is_local || !is_loopback(url);
    let mut urls: Vec<&String> = members.iter().flat_map(|it| &it.client_ur_ls).collect();
    urls.extend(endpoints);
    urls.sort_unstable();
    urls.dedup();
    let examine = async |url: &String| {
        let seen = match probe(client, url).await {
            // At a member's address, another cluster is probably this one after a restore.
            Ok(header) if is_usable(&url) || header.cluster_id == cluster_id => {
                Seen::Serving(header)
            }
            Err(Down::Rejected(Reason::NotEtcd, _)) if !endpoints.contains(url) => Seen::Unrelated,
            Ok(_) => Seen::Unrelated,
            Err(down) => Seen::Down(down),
        };
        ProbeResult { url: url.clone(), seen }
    };
    let mut found = all(urls.into_iter().map(&examine)).await;
    found.retain(|it| is_usable(&&it.url) || matches!(it.seen, Seen::Serving(_)));
    let is_silent = |member: &&pb::Member| {
        let mut own = found.iter().filter(|it| member.client_ur_ls.contains(&it.url));
        own.all(|it| matches!(it.seen, Seen::Down(Down::Silent { .. }) | Seen::Unrelated))
    };
    let mut urls: Vec<_> =
        members.iter().filter(is_silent).flat_map(|it| &it.peer_ur_ls).filter(is_usable).collect();
    urls.sort_unstable();
    urls.dedup();
    let responses = all(urls.iter().map(|url| probe_peer(client, url))).await;
    let running = urls.into_iter().zip(responses).filter(|(_, responds)| *responds);
    found.extend(running.map(|(url, _)| ProbeResult { url: url.clone(), seen: Seen::OnlyToPeers }));
    found
}

/// Lists the members linearizably, which needs no permission, and which a standby does not leave to its
/// source.
pub async fn probe(client: &Client, url: &str) -> Result<pb::ResponseHeader, Down> {
    let listed = client.only(url).probe(&pb::MemberListRequest { linearizable: true }).await?;
    Ok(listed.header.unwrap_or_default())
}

/// Whether a cored or an etcd responds at a peer URL.
pub async fn probe_peer(client: &Client, url: &str) -> bool {
    // The hello of a new member, to which cored responds. The line ends make an HTTP server give up.
    let greeting = [&Hello::without_id(Kind::Join).encode()[..], b"\r\n\r\n"].concat();
    cored_client::probe_peer(url, &greeting, client.settings().dial_timeout).await
}

fn is_loopback(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost"
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified())
}
