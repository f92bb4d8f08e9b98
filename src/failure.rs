//! Fatal errors at startup or at run time. Each kind has its own exit code, so that a supervisor
//! can tell a bad flag from a broken disk. Codes are never reused.

use std::io;
use std::path::PathBuf;

use cored_api::auth::jwt;
use cored_disk::EXIT_CORRUPT;
use cored_engine::lane::Contradiction;
use cored_net::tls;

use crate::cluster::bootstrap;
use crate::standby;

/// Why a member exited.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An OS error without a more specific variant.
    #[error("{what}: {source}")]
    System { what: String, source: io::Error },
    #[error(
        "io_uring is not available: {source}. It needs Linux 5.11 or newer, sysctl \
         kernel.io_uring_disabled=0, in a container a seccomp profile that allows io_uring_setup, \
         io_uring_enter and io_uring_register, and enough locked memory for all processes of this \
         user. RLIMIT_MEMLOCK is {memlock_bytes} bytes: raise it with 'ulimit -l', systemd's \
         LimitMEMLOCK=, or Docker's --ulimit memlock="
    )]
    Uring { source: io::Error, memlock_bytes: u64 },
    /// A resource limit is too low.
    #[error("{what} is {limit}, but {needed} is required: raise it with {remedy}")]
    Limit { what: &'static str, limit: u64, needed: u64, remedy: &'static str },
    /// The port is in use, or the address is not local.
    #[error("cannot listen on {url}: {source}{}", user(.holder))]
    Listen {
        url: String,
        /// The process that holds the port, if known.
        holder: Option<String>,
        source: io::Error,
    },
    #[error(transparent)]
    Disk(#[from] cored_disk::Error),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error(
        "--peer-trusted-ca-file would restrict nobody, because no peer URL of this new cluster uses \
         TLS. Put https:// into --listen-peer-urls and the advertised peer URLs, or remove the setting"
    )]
    UnusedPeerAuthority,
    /// The flags do not describe a valid cluster that contains this member.
    #[error(transparent)]
    Cluster(#[from] bootstrap::Error),
    /// The `--follow` source could not be copied.
    #[error("--follow: {0}")]
    Follow(Box<standby::Error>),
    /// Without a source, this member could not lift a fence if it were elected.
    #[error(
        "this cluster is a standby, and has not taken over yet. Start this member with --follow and \
         the other --follow-* flags of its peers"
    )]
    NoSource,
    /// The `InitialCorruptCheck` feature gate found that this member's data differs from its
    /// peers', as in etcd.
    #[error("{member:x} found data inconsistency with peers.{advice}", advice = KEEP_ADVICE)]
    Inconsistent { member: u64 },
    /// `--force-new-cluster` was given while another member is still running.
    #[error(
        "--force-new-cluster: member {member:016x} of the same cluster is running. Omit the flag \
         to continue with the others. Only if a majority of the members is permanently lost, stop \
         the remaining members and use the flag on one of them"
    )]
    OthersRun { member: u64 },
    /// A peer knows this member under a different directory ID.
    #[error(
        "member {by:016x} rejected this member, which previously ran with a data directory other \
         than {path}. Entries that it has acknowledged there are missing here.{advice}", advice = REPLACE_ADVICE
    )]
    Replaced {
        /// The peer that rejected this member.
        by: u64,
        /// The data directory.
        path: PathBuf,
    },
    /// This member's log and the leader's cannot both be right.
    #[error("{0}.{advice}", advice = contradiction_advice(.0))]
    Contradiction(#[from] Contradiction),
    /// Corruption on a cluster member, which can be fixed by replacing the member.
    #[error("{0}.{advice}", advice = REPLACE_ADVICE)]
    Replaceable(Box<Failure>),
    #[error(transparent)]
    Token(#[from] jwt::Error),
}

/// Advice for a member whose data is known to be incomplete. A quorum of the others has every
/// acknowledged write, and the removal fails without one.
const REPLACE_ADVICE: &str = " If the other members have a quorum, replace this one: `etcdctl member \
     remove`, `etcdctl member add`, then move its data directory aside and start it with \
     --initial-cluster-state existing";

/// Advice for a member whose data differs from the others', when that does not show who is right.
const KEEP_ADVICE: &str = " Keep this data directory: it may have acknowledged writes that the other \
     members have lost. To compare them, see \"Members disagree\" in docs/operations/corruption.md";

fn contradiction_advice(contradiction: &Contradiction) -> String {
    match contradiction {
        Contradiction::Lost { .. } => {
            format!(" Was its data directory replaced by an older copy?{REPLACE_ADVICE}")
        }
        Contradiction::Differs { .. }
        | Contradiction::Missing { .. }
        | Contradiction::Epoch { .. } => KEEP_ADVICE.to_owned(),
        // The faulty record is replicated, so a replacement member would fail in the same way.
        Contradiction::Parts { .. } => {
            " Keep a copy of all data directories, and restore the cluster from a backup".to_owned()
        }
    }
}

fn user(holder: &Option<String>) -> String {
    holder.as_ref().map_or_else(String::new, |holder| format!(": {holder} is using the port"))
}

impl Failure {
    /// Adds advice on replacing the member, if this is corruption and the member has peers.
    pub(crate) fn in_cluster(self, is_member: bool) -> Failure {
        match self.code() {
            EXIT_CORRUPT if is_member => Failure::Replaceable(Box::new(self)),
            _ => self,
        }
    }

    /// The process exit code. 1 and 2 mean invalid flags, as in etcd.
    pub fn code(&self) -> u8 {
        match self {
            Failure::System { .. } | Failure::Tls(_) | Failure::Token(_) | Failure::Cluster(_) => 1,
            Failure::OthersRun { .. } | Failure::Follow(_) | Failure::NoSource => 1,
            Failure::UnusedPeerAuthority => 1,
            Failure::Uring { .. } => 10,
            Failure::Limit { .. } => 11,
            Failure::Listen { .. } => 12,
            Failure::Disk(error) => error.code(),
            Failure::Replaceable(corruption) => corruption.code(),
            Failure::Contradiction(_) | Failure::Replaced { .. } | Failure::Inconsistent { .. } => {
                EXIT_CORRUPT
            } // 21 was used by older releases, for directories with authentication.
        }
    }
}

pub(crate) fn system(what: &str) -> impl FnOnce(io::Error) -> Failure {
    move |source| Failure::System { what: what.to_owned(), source }
}
