//! Runs an [`Applicant`] on the peer port, until it is admitted or may bootstrap.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Applicant, Greeter, Hello, Intent, JOIN, Obstacle};
use cored_proto::etcdserverpb::Member;
use cored_store::cluster::Members;

use super::connect::connect;
use super::listen::{Acceptor, Listener, Service};
use super::member_list::MemberList;

/// The pause between two rounds of questions to the other members.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the membership to start with and, unless it is `first`, its cluster's lane count. There is
/// no timeout. Fails if a thread cannot be spawned.
///
/// `first` is the cluster that the flags describe. After each round, `report` gets what keeps this
/// process from bootstrapping it, which is nothing unless that is its `intent`. An error of `report`
/// ends the wait.
pub fn await_admission(
    first: Members,
    intent: Intent,
    listeners: Vec<Listener>,
    tls: &Tls,
    timeouts: Timeouts,
    mut report: impl FnMut(&[String]) -> io::Result<()>,
) -> io::Result<(Members, Option<u16>)> {
    let may_bootstrap = intent == Intent::Bootstrap;
    let shared = Arc::new(Mutex::new(Applicant::new(first.clone(), intent)));
    let applicant = || shared.lock().unwrap_or_else(PoisonError::into_inner);
    let list = MemberList::new(Greeter::new(&first, 0, 0), timeouts);
    let acceptor = Acceptor::start(&list, listeners, Service::Applicant(Arc::clone(&shared)))?;
    let began = Instant::now();
    let found = loop {
        let mut obstacles = Vec::new();
        for member in first.others() {
            let current = applicant().clone();
            if current.admission().is_some() || !current.may_bootstrap() {
                break;
            }
            let resolved = |found: &[_]| list.add_addresses(member.id, found);
            if let Some((_, text)) = ask(&first, member, intent, tls, timeouts, &resolved) {
                obstacles.push(text);
            }
        }
        let current = applicant().clone();
        if let Some((members, lanes)) = current.admission() {
            break (members.clone(), Some(*lanes));
        }
        if may_bootstrap && !current.may_bootstrap() {
            obstacles.push("a member of an existing cluster has dialed it".to_owned());
        }
        if !may_bootstrap || !obstacles.is_empty() {
            report(&obstacles)?;
        } else if began.elapsed() >= Duration::from_millis(timeouts.bootstrap_ms) {
            break (first, None);
        }
        thread::sleep(POLL_INTERVAL);
    };
    acceptor.close();
    Ok(found)
}

/// Asks the other members of `first` once. Returns what keeps this one from restoring that cluster
/// from a backup, each with a sentence that names the member.
pub fn find_obstacles(first: &Members, tls: &Tls) -> Vec<(Obstacle, String)> {
    let timeouts = Timeouts::default();
    first.others().filter_map(|it| ask(first, it, Intent::Join, tls, timeouts, &|_| ())).collect()
}

fn ask(
    first: &Members,
    member: &Member,
    required: Intent,
    tls: &Tls,
    timeouts: Timeouts,
    resolved: &dyn Fn(&[SocketAddr]),
) -> Option<(Obstacle, String)> {
    let reply = connect(&member.peer_ur_ls, &Hello::without_id(JOIN), tls, timeouts, resolved);
    let hello = reply.as_ref().ok().map(|(_, hello)| hello);
    let obstacle = Obstacle::of(first, member.id, required, hello)?;
    let why = reply.err().map(|error| format!(" ({error})")).unwrap_or_default();
    Some((obstacle, format!("{} {obstacle}{why}", member.name)))
}
