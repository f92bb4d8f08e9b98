//! Why a checkpoint starts.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    // One of three quantities has reached its limit; see `Policy::due`.
    Logs,
    Versions,
    Reclaimable,
    /// Something needs a checkpoint, and says why.
    Request(&'static str),
}

impl Reason {
    /// The text for the operator's log.
    pub fn text(self) -> &'static str {
        match self {
            Reason::Logs => "the logs are large",
            Reason::Versions => "new versions use a lot of memory",
            Reason::Reclaimable => "it frees space",
            Reason::Request(text) => text,
        }
    }
}
