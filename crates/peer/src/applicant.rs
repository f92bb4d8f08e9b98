//! Runs an [`Applicant`] on the peer port. It responds to invitations, and passes on the requests of
//! `coredctl cluster init`.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::time::{Duration, Instant};

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{
    Applicant, ClusterInfo, Greeter, Hello, InitAction, InitError, Kind, PeerState,
};
use cored_store::cluster::Members;
use parking_lot::Mutex;

use super::error::Error;
use super::init::{InitReply, InitRequest};
use super::join::fetch_peer_state;
use super::listen::{Acceptor, Listener, Service};
use super::member_list::MemberList;
use super::socket::Connection;

/// For this long after its start, an applicant neither replaces a member nor counts as empty, because
/// its volume may be about to be mounted. A later mount loses no data that is on the volume, but a
/// member that has been replaced meanwhile must be replaced once more.
const MOUNT_TIME: Duration = Duration::from_secs(5);

/// Listens until it is dropped.
pub struct ApplicantPort {
    shared: Arc<Shared>,
    acceptor: Arc<Acceptor>,
    requests: Receiver<InitRequest>,
    tls: Tls,
}

struct Shared {
    state: Mutex<State>,
    /// Has no buffer, so a request is taken only while no other is served.
    requests: SyncSender<InitRequest>,
    started: Instant,
    timeouts: Timeouts,
}

struct State {
    applicant: Applicant,
    /// When a member of some cluster has last dialed. The flags may not name that member.
    dialed: Option<Instant>,
}

impl ApplicantPort {
    /// Fails if a thread cannot be spawned.
    pub fn open(
        applicant: Applicant,
        listeners: Vec<Listener>,
        tls: Tls,
        timeouts: Timeouts,
    ) -> io::Result<ApplicantPort> {
        let list = MemberList::new(Greeter::new(applicant.first(), 0, 0), timeouts);
        let (sender, requests) = mpsc::sync_channel(0);
        let state = Mutex::new(State { applicant, dialed: None });
        let shared =
            Arc::new(Shared { state, requests: sender, started: Instant::now(), timeouts });
        let server = Arc::clone(&shared);
        let serve = Box::new(move |connection, theirs: &Hello| server.respond(connection, theirs));
        let acceptor = Acceptor::start(&list, listeners, Service::Applicant(serve))?;
        Ok(ApplicantPort { shared, acceptor, requests, tls })
    }

    /// The committed membership that has admitted the applicant, and that cluster's lane count.
    pub fn admission(&self) -> Option<(Members, u16)> {
        self.shared.state.lock().applicant.admission().cloned()
    }

    /// Waits at most `timeout` for a request of `cluster init`.
    pub fn next_request(&self, timeout: Duration) -> Option<InitRequest> {
        self.requests.recv_timeout(timeout).ok()
    }

    /// Asks all members of the flags, and decides on `cluster init`.
    pub fn decide(&self) -> Result<InitAction, InitError> {
        let applicant = self.shared.state.lock().applicant.clone();
        applicant.decide(|member| {
            if member.id == applicant.first().own_id {
                return PeerState::of(&self.shared.reply(&Hello::without_id(Kind::Join)), None);
            }
            fetch_peer_state(&member.peer_ur_ls, &self.tls, self.shared.timeouts)
        })
    }
}

impl Drop for ApplicantPort {
    fn drop(&mut self) {
        self.acceptor.close();
    }
}

impl Shared {
    fn may_be_mounted(&self) -> bool {
        self.started.elapsed() < MOUNT_TIME
    }

    fn reply(&self, theirs: &Hello) -> Hello {
        let mut state = self.state.lock();
        if theirs.data_identity.incarnation != 0 {
            state.dialed = Some(Instant::now());
        }
        let mut own = state.applicant.accept(theirs);
        // A running member dials more often than that.
        let recently = Duration::from_millis(self.timeouts.election_ms);
        if own.kind == Kind::Empty && state.dialed.is_some_and(|at| at.elapsed() < recently) {
            own.kind = Kind::Dialed;
        } else if self.may_be_mounted() && matches!(own.kind, Kind::Empty | Kind::Used) {
            own.kind = Kind::Starting;
        }
        own
    }

    fn respond(&self, mut connection: Connection, theirs: &Hello) -> Result<(), Error> {
        let own = self.reply(theirs);
        connection.send_hello(&own)?;
        own.check_version(theirs)?;
        if theirs.kind == Kind::Init {
            let members = self.state.lock().applicant.first().configuration.members.clone();
            let request = InitRequest::receive(connection, members)?;
            if let Err(TrySendError::Full(mut request) | TrySendError::Disconnected(mut request)) =
                self.requests.try_send(request)
            {
                request.reply(&InitReply::Busy)?;
            }
        } else if theirs.kind == Kind::Join && theirs.from != 0 {
            let info = ClusterInfo::decode(&connection.read_framed()?)?;
            if self.may_be_mounted() && self.state.lock().applicant.would_replace(&info) {
                return Ok(());
            }
            let application = self.state.lock().applicant.receive_invitation(info);
            connection.write_framed(&application)?;
        }
        Ok(())
    }
}
