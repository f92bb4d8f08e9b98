//! Shows a run's progress on stderr: a live display on a terminal, otherwise one line per second.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};

use crate::history::SAMPLE_MIN;
use crate::numbers::{grouped, milliseconds_or_dash, per_second};
use crate::record::quantile_ns;
use crate::run::Progress;

const SECONDS_SHOWN: usize = 40;

#[derive(Debug)]
pub struct Screen {
    style: Style,
    /// The number of terminal lines that the next redraw overwrites.
    lines: usize,
    rates: VecDeque<f64>,
    failed: u64,
}

#[derive(Debug)]
enum Style {
    Quiet,
    Lines,
    Live,
}

impl Screen {
    /// Uses the live display if stderr is a terminal with cursor movement.
    pub fn new(quiet: bool) -> Screen {
        let can_move = std::env::var_os("TERM").is_some_and(|term| term != "dumb");
        let style = if quiet {
            Style::Quiet
        } else if can_move && io::stderr().is_terminal() {
            Style::Live
        } else {
            Style::Lines
        };
        Screen { style, lines: 0, rates: VecDeque::new(), failed: 0 }
    }

    pub fn show(&mut self, progress: &Progress) {
        // The last report of a run may cover only a moment, which is too short for a rate.
        if progress.interval < SAMPLE_MIN {
            return;
        }
        match self.style {
            Style::Quiet => {}
            Style::Lines => self.note(&progress_line(progress)),
            Style::Live => {
                let text = self.draw(progress);
                self.replace(&text);
                self.lines = text.lines().count();
            }
        }
    }

    /// Prints a permanent line.
    pub fn note(&mut self, line: &str) {
        if !matches!(self.style, Style::Quiet) {
            self.replace(&format!("{line}\n"));
        }
    }

    /// Erases the live display to make room for the summary.
    pub fn clear(&mut self) {
        self.replace("");
    }

    fn replace(&mut self, text: &str) {
        let up = match std::mem::take(&mut self.lines) {
            0 => String::new(),
            lines => format!("\x1b[{lines}A\x1b[J"),
        };
        // A single write avoids flicker. Errors are ignored, because a closed terminal must not
        // stop the run.
        drop(io::stderr().write_all(format!("{up}{text}").as_bytes()));
    }

    fn draw(&mut self, progress: &Progress) -> String {
        let total = progress.record.total();
        let count = if progress.is_fill { total.keys } else { progress.responded };
        let rate = per_second(count, progress.interval);
        self.rates.push_back(rate);
        if self.rates.len() > SECONDS_SHOWN {
            self.rates.pop_front();
        }
        self.failed += total.failed;
        let phase = if progress.warming_up { "  warm-up" } else { "" };
        let latencies = if total.response.is_empty() {
            "-".to_owned()
        } else {
            let at = |quantile| milliseconds_or_dash(quantile_ns(&total.response, quantile));
            format!("p50 {}   p99 {}   max {} ms", at(0.5), at(0.99), at(1.0))
        };
        let title = if progress.is_fill { "keys/s" } else { "rate" };
        format!(
            "time     {:.0} s{phase}\n{title:<9}{:<9} {}\nlatency  {latencies}\nfailed   {}\n",
            progress.since_start.as_secs_f64(),
            grouped(rate),
            bars(&self.rates),
            self.failed
        )
    }
}

fn bars(rates: &VecDeque<f64>) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let highest = rates.iter().copied().fold(1e-9, f64::max);
    rates.iter().map(|rate| BARS[(rate / highest * 7.0).round() as usize]).collect()
}

fn progress_line(progress: &Progress) -> String {
    let total = progress.record.total();
    let rate = per_second(progress.responded, progress.interval);
    let mut line =
        format!("{:7.1} s {:>9} op/s", progress.since_start.as_secs_f64(), grouped(rate));
    if progress.is_fill {
        let _ = write!(line, " {:>9} keys/s", grouped(per_second(total.keys, progress.interval)));
    }
    if progress.warming_up {
        line.push_str("  warm-up");
        return line;
    }
    // With a backlog, all responses in this second may be for requests that were due during the
    // warm-up.
    if !total.response.is_empty() {
        let at = |quantile| milliseconds_or_dash(quantile_ns(&total.response, quantile));
        let _ =
            write!(line, "  p50 {:>7} ms  p99 {:>7} ms  max {:>7} ms", at(0.5), at(0.99), at(1.0));
    }
    if total.failed > 0 {
        let _ = write!(line, "  {} failed", total.failed);
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;
    use crate::workload::ResponseSummary;
    use std::time::Duration;

    #[test]
    fn the_live_display_and_the_plain_line_show_the_same_numbers() {
        let mut record = Record::new(1);
        for _ in 0..2 {
            record.succeeded(0, 2_000_000, 1_000_000, &ResponseSummary::default());
        }
        record.failed(0, "no");
        let second = Duration::from_secs(1);
        let progress = Progress {
            since_start: second * 3,
            interval: second,
            warming_up: false,
            responded: 1234,
            is_fill: false,
            record: &record,
        };
        let mut screen = Screen::new(true);
        screen.draw(&Progress { responded: 617, ..progress });
        let text = screen.draw(&Progress { record: &record, ..progress });
        let expected = "time     3 s\nrate     1,234     ▅█\n\
                        latency  p50 2.001   p99 -   max 2.001 ms\nfailed   2\n";
        assert_eq!(text, expected);
        let line = progress_line(&progress);
        assert!(line.contains("1,234 op/s") && line.ends_with("1 failed"), "{line}");
    }
}
