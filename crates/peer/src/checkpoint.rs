//! The dedicated connections over which members copy checkpoints (R16). What is sent after the
//! hellos is opaque to this module.

use std::io;
use std::sync::Arc;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Greeter, Kind};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::format_version::Release;

use super::dial::connect;
use super::peer::Addresses;
use super::socket::Connection;

/// Serves the checkpoint request of a member that runs the given release.
pub type CheckpointServer = Box<dyn Fn(Connection, Release) -> io::Result<()> + Send + Sync>;

/// The ways to reach a member.
#[derive(Debug)]
pub struct Route {
    pub member: u64,
    pub(super) addresses: Arc<Addresses>,
}

impl Route {
    /// Only by its URLs, for a process that its peers do not connect to yet.
    pub fn to(member: &pb::Member) -> Route {
        Route { member: member.id, addresses: Arc::new(Addresses::new(member)) }
    }
}

/// Requests checkpoints from other members.
#[derive(Debug)]
pub struct CheckpointClient {
    /// Has the membership at startup.
    greeter: Greeter,
    tls: Arc<Tls>,
    timeouts: Timeouts,
}

impl CheckpointClient {
    pub fn new(
        members: &Members,
        lanes: u16,
        tls: Arc<Tls>,
        timeouts: Timeouts,
    ) -> CheckpointClient {
        // The session ID only detects restarts on core connections, so 0 will do here.
        CheckpointClient { greeter: Greeter::new(members, lanes, 0), tls, timeouts }
    }

    /// Fails if the member is unreachable or not a member of this cluster.
    pub fn connect(&self, route: &Route) -> io::Result<Connection> {
        let own = self.greeter.hello(route.member, Kind::Checkpoint);
        let dial = || connect(&route.addresses.urls(), &own, &self.tls, self.timeouts, &|_| ());
        let (mut connection, theirs) =
            route.addresses.fallback.connect_or(&own, dial).map_err(io::Error::other)?;
        theirs.verdict().map_err(io::Error::other)?;
        self.greeter
            .conclude(own, theirs)
            .and_then(|greeting| greeting.checked)
            .map_err(io::Error::other)?;
        route.addresses.register(&mut connection)?;
        connection.for_copy()
    }
}
