//! A core's progress from startup to shutdown, which is independent of its role.

/// Invariants:
/// - A core that is restored, open or stopping stays so. It may stop before it is restored.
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
    /// Serves nothing from local data, which may be older than what it returned before the restart.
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
