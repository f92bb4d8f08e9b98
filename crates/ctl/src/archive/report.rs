//! Tells the source's members how current the archive is. They have the condition `backup_old` if it
//! is behind, or if these reports stop, until `archive give-up`.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use cored_proto::coredpb::{GiveUpArchiveRequest, ReportBackupRequest};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::flags::Context;
use crate::print::Outcome;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// How often it is checked whether there is something to report.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An archive that is less far behind is up to date.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// During an outage of the bucket, only the first of the source's revisions are remembered.
const SAMPLES_MAX: usize = 64;

pub struct Freshness {
    began: Instant,
    /// Revisions that the source had at a time, and that cannot be restored yet. Oldest first.
    samples: RefCell<VecDeque<(i64, Instant)>>,
    /// The archive can restore everything that the source had at this time.
    current_at: Cell<Option<Instant>>,
}

impl Freshness {
    pub fn new() -> Freshness {
        Freshness {
            began: Instant::now(),
            samples: RefCell::default(),
            current_at: Cell::default(),
        }
    }

    /// Notes that the source was at `revision` at the time `at`.
    pub fn note_source(&self, revision: i64, at: Instant) {
        let mut samples = self.samples.borrow_mut();
        if samples.len() < SAMPLES_MAX {
            samples.push_back((revision, at));
        }
    }

    /// Notes that the archive can restore `revision`.
    pub fn note_restorable(&self, revision: i64) {
        let mut samples = self.samples.borrow_mut();
        while let Some((_, at)) = samples.pop_front_if(|(sample, _)| *sample <= revision) {
            self.current_at.set(Some(at));
        }
    }

    /// The seconds to report, or `None` if there is nothing to say.
    fn behind_seconds(&self) -> Option<u64> {
        let behind = self.current_at.get().unwrap_or(self.began).elapsed();
        if behind >= DELAY_MAX {
            return Some(behind.as_secs());
        }
        self.current_at.get().map(|_| 0)
    }

    /// Reports to each endpoint of `client` that belongs to its cluster.
    pub async fn report(&self, client: &Client) -> Infallible {
        let report = async |endpoint: &String| {
            let member = client.only(endpoint).pinned(client.pin());
            loop {
                // Only the archiver may decide which cluster is the source.
                let is_pinned = client.pin().get().cluster_id != 0;
                if is_pinned && let Some(behind_seconds) = self.behind_seconds() {
                    // etcd has no such method, and a member that is down has no conditions.
                    let _ = member
                        .call(&ReportBackupRequest { behind_seconds, from_archiver: true })
                        .await;
                    sleep(REPORT_INTERVAL - POLL_INTERVAL).await;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let _: Vec<()> = cored_follow::all(client.settings().endpoints.iter().map(&report)).await;
        unreachable!("a client has an endpoint")
    }
}

pub async fn give_up(context: &Context) -> Outcome {
    context.client()?.call(&GiveUpArchiveRequest {}).await?;
    context.out.line("The cluster no longer expects an archiver.")
}
