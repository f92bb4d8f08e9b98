//! Coordinates a graceful shutdown across cores. A core must not exit while another needs its
//! replies, so each stage starts only when all cores have completed the previous one:
//!
//! 1. requested: no new connections are accepted, and in-flight requests finish;
//! 2. fronts closed: every core has closed its client connections, so the engines stop and drain;
//! 3. drained: all cores are idle, so the logs can be closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

pub(crate) struct Shutdown {
    requested: AtomicBool,
    forced: AtomicBool,
    fails_in_flight: AtomicBool,
    fronts_closed: Box<[AtomicBool]>,
    drained: Box<[AtomicBool]>,
    /// Wakes all cores when a new stage starts.
    wake_cores: Box<dyn Fn() + Send + Sync>,
}

impl Shutdown {
    /// `wake_cores` must make every core run a turn.
    pub(crate) fn new(cores: u16, wake_cores: impl Fn() + Send + Sync + 'static) -> Arc<Shutdown> {
        let flags = || (0..cores).map(|_| AtomicBool::new(false)).collect();
        Arc::new(Shutdown {
            requested: AtomicBool::new(false),
            forced: AtomicBool::new(false),
            fails_in_flight: AtomicBool::new(false),
            fronts_closed: flags(),
            drained: flags(),
            wake_cores: Box::new(wake_cores),
        })
    }

    pub(crate) fn request(&self) {
        self.requested.store(true, SeqCst);
        (self.wake_cores)();
    }

    /// Fails in-flight requests instead of finishing them. Their error says that the outcome is
    /// unknown.
    pub(crate) fn fail_in_flight(&self) {
        self.fails_in_flight.store(true, SeqCst);
    }

    pub(crate) fn fails_in_flight(&self) -> bool {
        self.fails_in_flight.load(SeqCst)
    }

    /// Skips all remaining stages. In-flight requests get no response. Acknowledged writes are
    /// durable.
    pub(crate) fn force(&self) {
        self.forced.store(true, SeqCst);
        self.request();
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.requested.load(SeqCst)
    }

    pub(crate) fn note_front_closed(&self, core: usize) {
        self.pass(&self.fronts_closed, core);
    }

    pub(crate) fn are_fronts_closed(&self) -> bool {
        self.fronts_closed.iter().all(|closed| closed.load(SeqCst))
    }

    /// Records that `core`'s engine has drained. No new work can arrive, because all connections
    /// are closed.
    pub(crate) fn note_drained(&self, core: usize) {
        self.pass(&self.drained, core);
    }

    /// Returns whether the cores may exit.
    pub(crate) fn is_over(&self) -> bool {
        self.forced.load(SeqCst) || self.drained.iter().all(|drained| drained.load(SeqCst))
    }

    fn pass(&self, stage: &[AtomicBool], core: usize) {
        if !stage[core].swap(true, SeqCst) && stage.iter().all(|passed| passed.load(SeqCst)) {
            (self.wake_cores)();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn each_stage_waits_for_all_cores_and_rings_once() {
        let rings = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&rings);
        let shutdown = Shutdown::new(2, move || {
            counted.fetch_add(1, SeqCst);
        });
        assert!(!shutdown.is_requested());
        shutdown.request();
        assert!(shutdown.is_requested() && !shutdown.are_fronts_closed());
        shutdown.note_front_closed(1);
        shutdown.note_front_closed(1);
        assert!(!shutdown.are_fronts_closed());
        shutdown.note_front_closed(0);
        assert!(shutdown.are_fronts_closed() && !shutdown.is_over());
        shutdown.note_drained(0);
        assert!(!shutdown.is_over());
        shutdown.note_drained(1);
        assert!(shutdown.is_over());
        assert_eq!(rings.load(SeqCst), 3, "one for the request and one for each stage");
    }

    #[test]
    fn force_skips_all_stages() {
        let shutdown = Shutdown::new(3, || {});
        shutdown.force();
        assert!(shutdown.is_requested() && shutdown.is_over());
    }
}
