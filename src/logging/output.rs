//! A log output: a bounded queue and the thread that writes it. No other thread blocks if the
//! destination stalls, such as a paused terminal or a stuck log driver.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::mem;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};

/// Limit on queued bytes. Further lines are dropped and counted.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// Extra room for errors, because one of them may explain why the process exits.
const ERROR_RESERVE_BYTES: usize = 64 << 10;

/// Formats the line that reports how many lines were dropped.
pub type DropNotice = Box<dyn Fn(u64) -> String + Send>;

/// Writes lines to their destination. It may block.
pub type Writer = Box<dyn FnMut(&[u8]) + Send>;

/// Clones share the queue and the thread.
#[derive(Clone)]
pub struct Output(Arc<Queue>);

#[derive(Default)]
struct Queue {
    lines: Mutex<Lines>,
    /// Notified when the queue becomes non-empty, and after each write.
    changed: Condvar,
}

#[derive(Default)]
struct Lines {
    queued: Vec<u8>,
    dropped: u64,
    skipped: u64,
    is_writing: bool,
}

impl Lines {
    fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.dropped == 0
    }
}

impl Output {
    /// Spawns the thread that passes whole lines to `write`.
    pub fn start(write: Writer, drop_notice: DropNotice) -> io::Result<Output> {
        let output = Output(Arc::default());
        let queue = Arc::clone(&output.0);
        thread::Builder::new()
            .name("log".into())
            .spawn(move || queue.write_to(write, &drop_notice))?;
        Ok(output)
    }

    /// Queues `text`, or drops it if the queue is full. Never blocks on the destination.
    pub fn add(&self, text: &str, is_error: bool) {
        let mut lines = self.0.lines.lock();
        let bytes_max = QUEUE_BYTES_MAX + if is_error { ERROR_RESERVE_BYTES } else { 0 };
        if lines.queued.len() + text.len() > bytes_max {
            lines.dropped += 1;
            return;
        }
        let was_empty = lines.is_empty();
        lines.dropped += std::mem::take(&mut lines.skipped);
        lines.queued.extend_from_slice(text.as_bytes());
        drop(lines);
        if was_empty {
            self.0.changed.notify_all();
        }
    }

    /// Counts a line that the caller has dropped. The next line carries the notice, so that a flood
    /// does not write one for each.
    pub fn count_dropped(&self) {
        self.0.lines.lock().skipped += 1;
    }

    /// Waits until all lines are written, or until `deadline`.
    pub fn finish(&self, deadline: Instant) {
        let mut lines = self.0.lines.lock();
        lines.dropped += std::mem::take(&mut lines.skipped);
        self.0.changed.notify_all();
        while !lines.is_empty() || lines.is_writing {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            self.0.changed.wait_for(&mut lines, left);
        }
    }
}

impl Queue {
    fn write_to(&self, mut write: Writer, drop_notice: &DropNotice) {
        let mut lines = self.lines.lock();
        loop {
            while lines.is_empty() {
                self.changed.wait(&mut lines);
            }
            let mut text = mem::take(&mut lines.queued);
            let count = mem::take(&mut lines.dropped);
            lines.is_writing = true;
            drop(lines);
            if count > 0 {
                text.extend_from_slice(drop_notice(count).as_bytes());
            }
            write(&text);
            lines = self.lines.lock();
            lines.is_writing = false;
            self.changed.notify_all();
        }
    }
}

/// Writes all of `text`. Returns false if that fails.
pub fn write(mut file: &File, mut text: &[u8]) -> bool {
    while !text.is_empty() {
        match file.write(text) {
            Ok(0) => return false,
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // Another process that shares this pipe or terminal can make it non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let _ = poll(&mut [PollFd::new(file, PollFlags::OUT)], None);
            }
            Err(_) => return false,
        }
    }
    true
}

pub fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::fd::OwnedFd;
    use std::time::Duration;

    use super::*;

    #[test]
    fn lines_that_do_not_fit_are_counted() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let drop_notice: DropNotice = Box::new(|count| format!("{count} left out\n"));
        let file = File::from(OwnedFd::from(writer));
        let output = Output::start(Box::new(move |text| _ = write(&file, text)), drop_notice)
            .expect("a thread");
        let line = "x".repeat(1023) + "\n";
        // The thread takes at most one full queue before it blocks on the pipe.
        let lines = 3 * QUEUE_BYTES_MAX / line.len();
        for _ in 0..lines {
            output.add(&line, false);
        }
        output.add("the reason\n", true);
        output.finish(Instant::now() + Duration::from_millis(1));
        let (mut written, mut missing, mut has_reason) = (0, 0, false);
        for text in BufReader::new(reader).lines().map(|line| line.expect("text")) {
            match text.strip_suffix(" left out") {
                Some(count) => missing += count.parse::<usize>().expect("a number"),
                None if text == "the reason" => has_reason = true,
                None => written += 1,
            }
            if written + missing == lines && has_reason {
                break;
            }
        }
        assert!(missing >= lines / 4, "{missing} of {lines} lines were dropped");
        output.finish(Instant::now() + cored_net::testing::wait::TIMEOUT);
        assert!(output.0.lines.lock().is_empty());
    }
}
