//! The leader's side of an invitation to an applicant. After the hellos, the leader sends its
//! `ClusterInfo` and the applicant its name and URLs, each framed as in [`join`](super::join).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::SystemTime;

use cored_conditions::{Finding, Kind, of_member};
use cored_config::tls::Tls;
use cored_engine::{Application, Invitation};
use cored_handshake::{self as handshake, Exchange, Rejection, check_application};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster;

use super::dial::connect;
use super::error::Error;
use super::events::{Event, EventQueues};
use super::member_list::MemberList;

/// The threads that send invitations, by peer URLs.
#[derive(Default)]
pub(super) struct Invitations(BTreeMap<Vec<String>, JoinHandle<()>>);

impl Invitations {
    /// Does nothing while an earlier invitation to the same URLs is in flight.
    pub(super) fn send(
        &mut self,
        invitation: Invitation,
        tls: &Arc<Tls>,
        list: &Arc<MemberList>,
        events: &Arc<EventQueues>,
    ) {
        self.0.retain(|_, thread| !thread.is_finished());
        let urls = invitation.peer_urls.clone();
        if self.0.contains_key(&urls) {
            return;
        }
        let tls = Arc::clone(tls);
        let list = Arc::clone(list);
        let events = Arc::clone(events);
        let run = move || match invite(&invitation, &tls, &list) {
            Ok(Some(application)) => events.push(0, Event::Application(Box::new(application))),
            // A member's own connections report their failures.
            Err(error) if error.is_rejection() && !has_member(&list, &invitation) => {
                report(&invitation, &error.to_string());
            }
            Ok(None) | Err(_) => {}
        };
        match thread::Builder::new().name("invite".into()).spawn(run) {
            Ok(thread) => _ = self.0.insert(urls, thread),
            Err(error) => tracing::warn!(%error, "cannot start the thread that invites a member"),
        }
    }
}

/// Returns `None` unless the invited applicant is at the URLs.
fn invite(
    invitation: &Invitation,
    tls: &Tls,
    list: &MemberList,
) -> Result<Option<Application>, Error> {
    let own = list.greeter().hello(0, handshake::Kind::Join);
    let (mut connection, theirs) =
        connect(&invitation.peer_urls, &own, tls, list.timeouts, &|_| ())?;
    if theirs.verdict() != Err(Rejection::Applicant) {
        if theirs.cluster != own.cluster {
            return Err(Rejection::Cluster.into());
        }
        // A cluster that has only ever had one member has no incarnation ID.
        let incarnation = theirs.data_identity.incarnation;
        if incarnation != own.data_identity.incarnation && (incarnation != 0 || theirs.list == 0) {
            return Err(Rejection::OtherIncarnation.into());
        }
        let is_listed = list.greeter().list().members.iter().any(|it| it.id == theirs.from);
        if !is_listed {
            send_membership(theirs.from, &invitation.peer_urls, tls, list)?;
        }
        return Ok(None);
    }
    let info = list.greeter().cluster_info();
    connection.write_framed(&info)?;
    let name = match check_application(invitation, &connection.read_framed()?) {
        Ok(name) => name,
        Err(why) => {
            report(invitation, &why);
            return Ok(None);
        }
    };
    let now_ns = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos());
    Ok(Some(Application {
        member: pb::Member {
            name,
            ..cluster::joining(invitation.peer_urls.clone(), false, now_ns)
        },
        directory_id: theirs.data_identity.own,
        version: invitation.version,
    }))
}

/// Tells a former member that it was removed, by the handshake of an ordinary connection. It cannot
/// find that out by itself once all the members that it knows are gone.
fn send_membership(to: u64, urls: &[String], tls: &Tls, list: &MemberList) -> Result<(), Error> {
    let own = list.greeter().hello(to, handshake::Kind::Core(0));
    let (mut connection, theirs) = connect(urls, &own, tls, list.timeouts, &|_| ())?;
    let greeting = list.greeter().conclude(own, theirs)?;
    if let Exchange::Send(bytes) = &greeting.exchange {
        connection.write_framed(bytes)?;
    }
    Ok(())
}

fn has_member(list: &MemberList, invitation: &Invitation) -> bool {
    list.greeter().list().members.iter().any(|it| it.peer_ur_ls == invitation.peer_urls)
}

fn report(invitation: &Invitation, why: &str) {
    let urls = invitation.peer_urls.join(",");
    let cause = format!("{} cannot admit the process at {urls}: {why}", of_member().member());
    of_member().note(Finding::about(Kind::PeerRejected, urls, cause));
}
