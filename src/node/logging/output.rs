//! A log output. A dedicated thread writes its lines, so that no other thread blocks on a stalled
//! reader, such as a paused terminal or a stuck log driver.

use std::fs::File;
use std::io::{self, Write as _};
use std::mem;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

/// Limit on buffered output. Further lines are dropped and counted.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// Extra room for errors, because one of them explains why the process exits.
const ERRORS_BYTES_MAX: usize = 64 << 10;

/// Formats the notice of how many lines were dropped.
pub type DropNotice = Box<dyn Fn(u64) -> String + Send>;

/// Writes lines to their destination. It may block.
pub type Writer = Box<dyn FnMut(&[u8]) + Send>;

/// A handle to an output.
#[derive(Clone)]
pub struct Output(Arc<Queue>);

#[derive(Default)]
struct Queue {
    lines: Mutex<Lines>,
    /// Notified when lines are added or the queue is drained.
    changed: Condvar,
}

#[derive(Default)]
struct Lines {
    waiting: Vec<u8>,
    left_out: u64,
    is_writing: bool,
}

impl Lines {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.left_out == 0
    }
}

impl Output {
    /// Starts the thread that passes whole lines to `write`.
    pub fn start(write: Writer, left_out: DropNotice) -> io::Result<Output> {
        let output = Output(Arc::default());
        let queue = Arc::clone(&output.0);
        thread::Builder::new()
            .name("log".into())
            .spawn(move || queue.write_to(write, &left_out))?;
        Ok(output)
    }

    /// Queues lines without blocking, or counts them as dropped.
    pub fn add(&self, text: &str, is_error: bool) {
        let mut lines = self.0.lock();
        let bytes_max = WAITING_BYTES_MAX + if is_error { ERRORS_BYTES_MAX } else { 0 };
        if lines.waiting.len() + text.len() > bytes_max {
            lines.left_out += 1;
            return;
        }
        let was_empty = lines.is_empty();
        lines.waiting.extend_from_slice(text.as_bytes());
        drop(lines);
        if was_empty {
            self.0.changed.notify_all();
        }
    }

    /// Waits until all lines are written or the deadline `until` passes.
    pub fn finish(&self, until: Instant) {
        let mut lines = self.0.lock();
        while !lines.is_empty() || lines.is_writing {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let waited = self.0.changed.wait_timeout(lines, left);
            lines = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_to(&self, mut write: Writer, left_out: &DropNotice) {
        let mut lines = self.lock();
        loop {
            while lines.is_empty() {
                lines = self.changed.wait(lines).unwrap_or_else(PoisonError::into_inner);
            }
            let mut text = mem::take(&mut lines.waiting);
            let count = mem::take(&mut lines.left_out);
            lines.is_writing = true;
            drop(lines);
            if count > 0 {
                text.extend_from_slice(left_out(count).as_bytes());
            }
            write(&text);
            lines = self.lock();
            lines.is_writing = false;
            self.changed.notify_all();
        }
    }
}

/// Writes all of `text`. Errors are ignored, because there is no other place to report them.
pub fn write(mut file: &File, mut text: &[u8]) {
    while !text.is_empty() {
        match file.write(text) {
            Ok(0) => return,
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // Another process that shares this pipe or terminal can make it non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let mut poll_fd =
                    libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
                // SAFETY: the structure is valid during the call.
                unsafe { libc::poll(&raw mut poll_fd, 1, -1) };
            }
            Err(_) => return,
        }
    }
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
        let left_out: DropNotice = Box::new(|count| format!("{count} left out\n"));
        let file = File::from(OwnedFd::from(writer));
        let output =
            Output::start(Box::new(move |text| write(&file, text)), left_out).expect("a thread");
        let line = "x".repeat(1023) + "\n";
        // The thread takes at most one full queue before the pipe fills up.
        let lines = 3 * WAITING_BYTES_MAX / line.len();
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
        assert!(missing >= lines / 4, "{missing} of {lines} lines were left out");
        output.finish(Instant::now() + Duration::from_secs(30));
        assert!(output.0.lock().is_empty());
    }
}
