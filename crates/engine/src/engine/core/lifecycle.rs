//! A core's progress from startup to shutdown, which is independent of its role.

/// Invariants:
/// - Once a core is restored, open or stopping, that never changes back. A core may start stopping
///   before it is restored.
/// - An open core is also restored.
/// - A core opens at most once.
#[derive(Default)]
pub struct Lifecycle {
    readiness: Readiness,
    is_stopping: bool,
}

/// How far a core has come since startup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum Readiness {
    /// The core serves nothing from local data yet, because that data may be older than what the
    /// member returned to clients before the restart.
    #[default]
    Starting,
    /// The member has applied everything that its logs prove to be committed.
    Restored,
    /// The drive loop has been notified that this core can serve clients.
    Open,
}

impl Lifecycle {
    pub fn is_restored(&self) -> bool {
        self.readiness >= Readiness::Restored
    }

    pub fn note_restored(&mut self) {
        self.readiness = self.readiness.max(Readiness::Restored);
    }

    pub fn is_open(&self) -> bool {
        self.readiness == Readiness::Open
    }

    pub(super) fn open(&mut self) {
        assert!(!self.is_open(), "a core opens only once");
        self.readiness = Readiness::Open;
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    pub fn stop(&mut self) {
        self.is_stopping = true;
    }
}
