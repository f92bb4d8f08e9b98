//! `--force-new-cluster`: lets a member whose cluster has permanently lost its majority continue
//! alone with its data.
//!
//! A new generation of logs gets the entries that remain usable and a membership with only this
//! member; see `replay::new_cluster`. The switch to it is atomic, and from then on the member starts
//! normally.
//!
//! The flag is rejected if another member responds: the others would continue without this one, and
//! clients would see two clusters. That includes a member of another incarnation, which may have been
//! forced first, and one that is starting, perhaps with this flag too. The new cluster has its own
//! incarnation ID, so its members and the old ones reject each other.
//!
//! The flag acts only if the previous startup did not have it. Suppose that it stays in the
//! configuration while new members join, and that all of them are later stopped. If this member then
//! started first and removed the others again, there would be two clusters. For the same reason, it
//! does not act on the first startup after a restore of several members.

use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use cored_client::{Client, Down, Reason, Settings, probe_peer};
use cored_config::Config;
use cored_disk::data_dir::DataDirectory;
use cored_disk::old_formats;
use cored_net::tls;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;

use crate::cluster::peers;
use crate::failure::Failure;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether this startup removes the other members. If so, the caller notes the flag in `data_dir` once
/// that has happened. Otherwise it is noted here.
pub(super) fn is_due(config: &Config, data_dir: &DataDirectory) -> Result<bool, Failure> {
    if config.force_new_cluster && data_dir.had_force_flag()? {
        tracing::warn!(
            "--force-new-cluster is ignored, because the previous startup had it too. Remove the \
             flag. If the quorum has been lost again, use `coredctl recover`"
        );
        return Ok(false);
    }
    // As in etcd, the flag has no effect on a member's first startup.
    if config.force_new_cluster && data_dir.has_data() {
        let identity = data_dir.identity();
        let is_restored = identity.logs.is_empty() && !old_formats::was_flat(&config.data_dir);
        if !is_restored || identity.configuration.members.len() <= 1 {
            return Ok(true);
        }
        tracing::warn!(
            "--force-new-cluster is ignored, because this member has not run with this data yet. \
             Remove the flag. To continue alone, use `coredctl recover`"
        );
    }
    data_dir.note_force_flag(config.force_new_cluster)?;
    Ok(false)
}

/// Fails if another member is running. A single member is forced too, because its directory may be an
/// older copy.
pub(super) fn check(config: &Config, members: &Members) -> Result<(), Failure> {
    let others: Vec<_> = members.others().map(|member| format!("{:016x}", member.id)).collect();
    let responds = |member: &&pb::Member| match peers::cluster_info(config, &member.peer_ur_ls) {
        Ok(found) => found.cluster_id == members.cluster_id,
        Err(error) if cored_peer::has_timed_out(&error) && is_listening(member) => true,
        Err(_) => responds_otherwise(config, members.cluster_id, member),
    };
    if let Some(member) = members.others().find(responds) {
        return Err(Failure::OthersRun { member: member.id });
    }
    tracing::warn!(
        cluster_id = format!("{:016x}", members.cluster_id),
        local_member_id = format!("{:016x}", members.own_id),
        removed_member_ids = others.join(","),
        "forcing restart member"
    );
    tracing::warn!(
        "--force-new-cluster uses the revisions of lost writes again, so a client that has seen \
         those can miss changes without noticing. Restart such clients. `coredctl recover` raises \
         the revision instead"
    );
    Ok(())
}

/// A member opens its peer port before it reads its data, and responds there only afterwards. So of two
/// that are forced concurrently, at least one sees the other.
fn is_listening(member: &pb::Member) -> bool {
    let hosts = member.peer_ur_ls.iter().filter_map(|url| Some(url.split_once("://")?.1));
    let mut addresses = hosts.flat_map(|host| host.to_socket_addrs()).flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

/// Whether a member that did not complete the handshake runs nevertheless: it rejects this member's
/// certificate, or its peer port is blocked while it responds to clients.
fn responds_otherwise(config: &Config, cluster_id: u64, member: &pb::Member) -> bool {
    let pair = config.client_tls.client_pair.clone().or(config.client_tls.pair.clone());
    let client = Client::new(Settings {
        // Nothing secret is sent, and the response can only stop this member.
        tls: Some(tls::Files { trusted_ca_file: None, skips_verification: true, pair }),
        dial_timeout: PROBE_TIMEOUT,
        command_timeout: PROBE_TIMEOUT,
        keepalive: (PROBE_TIMEOUT, PROBE_TIMEOUT),
        send_bytes_max: 1 << 20,
        receive_bytes_max: 1 << 20,
        ..Settings::default()
    });
    // A shared URL, such as the default one, says nothing about that member.
    let is_own =
        |url: &String| config.advertise_client_urls.iter().any(|own| own.to_string() == *url);
    let responds = async {
        for url in member.peer_ur_ls.iter().filter(|url| url.starts_with("https://")) {
            if probe_peer(url, &[], PROBE_TIMEOUT).await {
                return true;
            }
        }
        for url in member.client_ur_ls.iter().filter(|url| !is_own(url)) {
            match client.only(url).probe(&pb::MemberListRequest::default()).await {
                Ok(listed) if listed.header.unwrap_or_default().cluster_id != cluster_id => {}
                Err(Down::Silent { .. } | Down::Rejected(Reason::NotEtcd, _)) => {}
                _ => return true,
            }
        }
        false
    };
    cored_client::runtime().is_ok_and(|runtime| runtime.block_on(responds))
}
