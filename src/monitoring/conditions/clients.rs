//! Reports that clients are at a limit at which they wait, and get no error.

use cored_conditions::{Finding, Kind, of_member};
use cored_metrics::ClientLimit;

#[derive(Default)]
pub(super) struct ClientsWatch {
    /// By limit, [`ClientLimit::left_count`] at the last look.
    left: [u64; ClientLimit::ALL.len()],
}

impl ClientsWatch {
    /// Notes each limit at which a client has been since the last look.
    pub(super) fn look(&mut self) {
        for (limit, left) in ClientLimit::ALL.into_iter().zip(&mut self.left) {
            let before = std::mem::replace(left, limit.left_count());
            if limit.reached_count() > before
                && let Some(cause) = cause(limit)
            {
                of_member().note(Finding::about(Kind::ClientLimitReached, limit.name(), cause));
            }
        }
    }
}

fn cause(limit: ClientLimit) -> Option<String> {
    let own = of_member().member();
    Some(match limit {
        ClientLimit::Streams => format!(
            "a connection to {own} has as many open streams as --max-concurrent-streams and the \
             memory limit allow, so further calls wait in its client"
        ),
        ClientLimit::Memory => format!(
            "calls on {own} wait for their share of the memory for requests and responses, which \
             follows from the memory limit"
        ),
        ClientLimit::Connections => format!(
            "{own} has as many connections as its limits on open files and memory allow, so new \
             ones wait while idle ones are closed"
        ),
        // An operator has set it in order to slow that user down, so nothing is wrong.
        ClientLimit::Rate => return None,
    })
}
