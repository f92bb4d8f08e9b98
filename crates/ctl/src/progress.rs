//! Shows on standard error how far a long transfer has come. A short one prints nothing.

use std::fmt::Arguments;
use std::time::Duration;

use tokio::time::Instant;

use crate::print::size;

const INTERVAL: Duration = Duration::from_secs(2);

pub struct Progress {
    subject: String,
    due: Instant,
}

impl Progress {
    pub fn new(subject: String) -> Progress {
        Progress { subject, due: Instant::now() + INTERVAL }
    }

    pub fn bytes(&mut self, done: u64, total: u64) {
        self.show(format_args!("{} of {}", size(done.min(total)), size(total)));
    }

    pub fn show(&mut self, state: Arguments<'_>) {
        if Instant::now() >= self.due {
            self.due = Instant::now() + INTERVAL;
            eprintln!("{}: {state}", self.subject);
        }
    }
}
