//! Finds out whether a new connection to a member would pass the checks of both sides' certificates.

use cored_conditions::Finding;
use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_net::tls::Check;
use cored_proto::etcdserverpb::Member;

use super::error::Error;
use super::join::fetch_cluster_info;

/// Opens a connection to `member` with the current files, and returns a finding if either side rejects a
/// certificate. `context` says who connects to whom. Any other failure is left to the member's links.
pub fn recheck_certificates(
    member: &Member,
    tls: &Tls,
    timeouts: Timeouts,
    context: &str,
) -> Option<Finding> {
    let error = fetch_cluster_info(&member.peer_ur_ls, tls, timeouts).err()?;
    let error: &Error = error.get_ref()?.downcast_ref()?;
    match error {
        Error::Certificate(fault) if fault.check == Check::SourceLookup => None,
        Error::Certificate(_) | Error::NoCertificate => {
            Some(error.diagnosis().finding(context, member.id))
        }
        _ => None,
    }
}
