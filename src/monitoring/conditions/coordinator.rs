//! The conditions that core 0 knows. They are updated before a turn's replies are sent, so a client
//! that has seen an alarm or an election also sees it in the health checks.

use std::sync::Arc;
use std::time::Duration;

use cored_api::services::backup::ArchiveReports;
use cored_conditions::{EngineConditions, Finding, Kind, Reporter, of_member};
use cored_engine::{Effects, Engine};
use cored_peer::Links;
use cored_store::redo::ArchiverReport;
use cored_store::standby::{SourceRecord, State};

use super::handshakes;
use super::startup::end_startup;
use crate::shared::Shared;
use crate::standby::Source;

/// A source whose quorum has confirmed nothing for this long counts as lost.
const SOURCE_SILENCE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct CoordinatorWatch {
    engine: EngineConditions,
    source: Option<Arc<Source>>,
    archive: Arc<ArchiveReports>,
    /// The archiver's report in the control state at the last update.
    seen_archiver: Option<ArchiverReport>,
    /// The leader at the last update.
    seen_leader: Option<u64>,
    /// Whether the cluster was a standby at the last update.
    was_standby: bool,
    /// Whether the next update ends the startup. Otherwise the initial corruption check does.
    ends_startup: bool,
}

impl CoordinatorWatch {
    pub(crate) fn new(shared: &Shared) -> CoordinatorWatch {
        CoordinatorWatch {
            source: shared.source.clone(),
            archive: Arc::clone(&shared.archive),
            ends_startup: !shared.has_initial_corrupt_check,
            ..CoordinatorWatch::default()
        }
    }

    /// Whether the turn with these effects may have changed a condition. Each tick may too.
    #[inline]
    pub(crate) fn may_have_changed(&self, engine: &Engine, fx: &Effects) -> bool {
        !fx.log_events.is_empty()
            || !fx.rare.is_empty()
            || self.seen_leader != engine.order().leader().id()
            || self.was_standby != engine.is_standby()
            || self.seen_archiver != engine.control().archiver
    }

    #[cold]
    pub(crate) fn update(&mut self, engine: &Engine, links: &Links, now_ms: u64) {
        let health = engine.health().expect("core 0 has lane 0");
        self.seen_leader = health.leader;
        self.was_standby = engine.is_standby();
        self.note_archiver(engine);
        let (mut found, unreachable) = links.conditions(&health);
        handshakes::set_targets(&health, &unreachable, engine.is_standby());
        let is_explained =
            found.iter().any(|it| it.kind == Kind::PeerRejected || it.advice.is_some());
        found.extend(self.engine.find(&health, &unreachable, now_ms));
        // The usual next step names the network, against which there is evidence.
        if is_explained && let Some(it) = found.iter_mut().find(|it| it.kind == Kind::NoLeader) {
            it.advice = Some("The other conditions of this member say why it cannot connect.");
        }
        engine.order().leader().set_behind(found.iter().any(|it| it.kind == Kind::NotFollowing));
        if engine.is_standby() {
            let record = &engine.control().standby.source;
            found.extend(of_standby(record));
            if !record.has_diverged() {
                found.extend(self.of_source());
            }
        }
        of_member().update(Reporter::Coordinator, found);
        if std::mem::take(&mut self.ends_startup) {
            end_startup();
        }
    }

    pub(crate) fn skip_pause(&mut self, pause_ms: u64) {
        self.engine.skip_pause(pause_ms);
    }

    /// Passes on a replicated report. After a restart, the last one counts as new.
    fn note_archiver(&mut self, engine: &Engine) {
        let control = engine.control();
        if std::mem::replace(&mut self.seen_archiver, control.archiver) == control.archiver {
            return;
        }
        match control.archiver {
            Some(report) => self.archive.report(Duration::from_secs(report.behind_s)),
            // After a downgrade, a member that the archiver does not reach would never hear of it again.
            None => self.archive.forget(),
        }
    }

    fn of_source(&self) -> Option<Finding> {
        let source = self.source.as_ref()?;
        let (_, silence) = source.contact();
        // A source that rejects `--follow-user` confirms nothing, but still serves the clients.
        if silence < SOURCE_SILENCE || !source.contact_is_lost() {
            return None;
        }
        let own = of_member().member();
        let cause =
            format!("{own} has not reached a quorum of its source for {} s", silence.as_secs());
        Some(Finding::new(Kind::SourceLost, cause))
    }
}

fn of_standby(record: &SourceRecord) -> Option<Finding> {
    let state = record.state(true, cored_os::unix_ms());
    let kind = match state {
        State::Diverged => Kind::StandbyDiverged,
        State::Seeding | State::Stalled => Kind::StandbyBehind,
        State::Replicating | State::TakingOver | State::Serving => return None,
    };
    let when = match record.caught_up_ms {
        0 => "has not caught up yet".to_owned(),
        ms => format!("was last caught up at {}", cored_os::timestamp(ms * 1000)),
    };
    let reason = record.reason().map(|reason| format!(": {reason}")).unwrap_or_default();
    Some(Finding::new(
        kind,
        format!("this standby's state is {}, and it {when}{reason}", state.name()),
    ))
}
