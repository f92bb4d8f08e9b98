//! Both sides of a request of `coredctl cluster init` to an applicant. It uses the peer port, because
//! whoever is admitted there can already fill an empty member, with an invitation. After the hellos,
//! each message is framed as in [`join`](super::join):
//!
//! ```text
//! coredctl    InitData ─▶                            [ the data ─▶           ]
//! applicant       the members of its flags, InitReply ─┘           InitReply
//! ```
//!
//! The data follows only if [`InitData::Ready`] gets the reply [`InitReply::NeedsData`]. It is opaque
//! to this module.

use std::io;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Hello, InitError, Kind};
use cored_proto::etcdserverpb as pb;
use cored_store::redo::Reader;
use cored_store::redo::fields::Field;

use super::dial::connect;
use super::socket::Connection;

/// What the new cluster starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitData {
    Nothing,
    /// A backup, which is downloaded only once it is needed.
    Offered,
    /// A backup that was restored for this member.
    Ready,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitReply {
    Created {
        cluster: u64,
    },
    /// The member has taken its place in a cluster that another one has created.
    Joined,
    /// The member would create the cluster. A backup must be restored with these flags of its.
    NeedsData {
        name: String,
        token: String,
        lanes: Option<u16>,
    },
    /// It is serving another request.
    Busy,
    Failed(InitError),
}

cored_store::variants!(InitData { 0 Nothing, 1 Offered, 2 Ready, });
cored_store::variants!(InitReply {
    0 Created { cluster },
    1 Joined,
    2 NeedsData { name, token, lanes },
    3 Busy,
    4 Failed(error),
});

/// The side of `coredctl`.
pub struct InitCall {
    /// The members of the applicant's `--initial-cluster`.
    pub members: Vec<pb::Member>,
    pub connection: Connection,
}

impl InitCall {
    /// Fails unless an applicant is at `urls`.
    pub fn start(urls: &[String], tls: &Tls, data: InitData) -> io::Result<InitCall> {
        let own = Hello::without_id(Kind::Init);
        let (connection, theirs) =
            connect(urls, &own, tls, Timeouts::default(), &|_| ()).map_err(io::Error::other)?;
        if theirs.verdict().is_ok() {
            return Err(io::Error::other("it has just become a member"));
        }
        let mut connection = connection.for_copy()?;
        send(&mut connection, &data)?;
        Ok(InitCall { members: receive(&mut connection)?, connection })
    }

    pub fn reply(&mut self) -> io::Result<InitReply> {
        receive(&mut self.connection)
    }
}

/// The side of the applicant.
pub struct InitRequest {
    pub data: InitData,
    pub connection: Connection,
}

impl InitRequest {
    pub(super) fn receive(
        mut connection: Connection,
        members: Vec<pb::Member>,
    ) -> io::Result<InitRequest> {
        let data = receive(&mut connection)?;
        send(&mut connection, &members)?;
        Ok(InitRequest { data, connection: connection.for_copy()? })
    }

    pub fn reply(&mut self, reply: &InitReply) -> io::Result<()> {
        send(&mut self.connection, reply)
    }
}

fn send(connection: &mut Connection, message: &impl Field) -> io::Result<()> {
    let mut bytes = Vec::new();
    message.put(&mut bytes);
    connection.write_framed(&bytes)
}

fn receive<T: Field>(connection: &mut Connection) -> io::Result<T> {
    T::get(&mut Reader::new(&connection.read_framed()?))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}
