//! Reads standard input as lines of text, however the file behind it was saved.
//!
//! A pipe carries either a command's input or the responses to its prompts. If both shared it, a
//! password prompt would take the first comparison of a transaction.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _, Stdin};
use std::sync::atomic::{AtomicBool, Ordering};

use cored_config::encoding;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::failure::{Code, Failure};

/// Larger than the standard library's buffer, which is then bypassed. [`is_ready`] cannot see into that one.
const BUFFER_BYTES: usize = 64 << 10;

static IS_RESERVED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// A command reads all of its lines on one thread.
    static READER: RefCell<Reader> = RefCell::new(Reader {
        input: BufReader::with_capacity(BUFFER_BYTES, io::stdin()),
        decoded: VecDeque::new(),
        line_count: 0,
    });
}

struct Reader {
    input: BufReader<Stdin>,
    decoded: VecDeque<String>,
    /// The lines returned so far.
    line_count: usize,
}

pub fn is_terminal() -> bool {
    io::stdin().is_terminal()
}

/// Keeps prompts from reading the command's input.
pub fn reserve() {
    IS_RESERVED.store(true, Ordering::Relaxed);
}

pub fn is_reserved() -> bool {
    IS_RESERVED.load(Ordering::Relaxed)
}

/// Returns the next line without its ending, or `None` at the end of the input.
pub fn line() -> Result<Option<String>, Failure> {
    READER.with_borrow_mut(|reader| {
        if reader.decoded.is_empty() {
            reader.decode_more()?;
        }
        reader.line_count += 1;
        Ok(reader.decoded.pop_front())
    })
}

/// Whether any more lines have text. An interactive writer waits for the result before it closes the
/// input, so then only what has already arrived counts.
pub fn has_more_text(is_interactive: bool) -> Result<bool, Failure> {
    let waits = !is_interactive && !is_terminal();
    while waits || is_ready()? {
        let Some(line) = line()? else { break };
        if !line.trim().is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_ready() -> io::Result<bool> {
    if READER.with_borrow(|it| !it.decoded.is_empty() || !it.input.buffer().is_empty()) {
        return Ok(true);
    }
    let input = io::stdin();
    Ok(poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&Timespec::default()))? > 0)
}

impl Reader {
    fn decode_more(&mut self) -> Result<(), Failure> {
        let mut bytes = Vec::new();
        self.input.read_until(b'\n', &mut bytes)?;
        // In UTF-16, that byte does not end a line.
        if self.line_count == 0 && (bytes.contains(&0) || bytes.starts_with(b"\xff\xfe")) {
            self.input.read_to_end(&mut bytes)?;
        }
        let lines = encoding::lines(&bytes).map_err(|mut error| {
            if let encoding::Error::Utf8 { line } | encoding::Error::Nul { line } = &mut error {
                *line += self.line_count;
            }
            Failure::new(Code::InvalidInput, format!("standard input: {error}"))
        })?;
        if lines.iter().any(|line| line.contains('\r')) {
            let text =
                "standard input has a carriage return within a line; save it with LF or CRLF";
            return Err(Failure::new(Code::InvalidInput, text));
        }
        self.decoded = lines.into();
        Ok(())
    }
}
