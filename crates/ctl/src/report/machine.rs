//! Collects diagnostics about this machine and the members running on it.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use cored_config::without_secrets;

use super::redact;
use crate::failure::Failure;

/// Size of the log tail to include.
const LOG_BYTES: u64 = 1 << 20;

const LOG_LINES: &str = "5000";

/// Maximum bytes read from each system file.
const STATE_BYTES: u64 = 64 << 10;

pub fn seconds() -> u64 {
    cored_os::unix_ms() / 1000
}

/// The current time in UTC.
pub fn time() -> String {
    cored_os::timestamp(seconds() * 1_000_000)[.."0000-00-00T00:00:00".len()].replace('T', " ")
}

/// Describes the kernel, CPUs, memory, load, disks and file systems.
pub fn state() -> String {
    let mut text = output("uname", &["-a"]);
    for path in [
        "/etc/os-release",
        "/proc/uptime",
        "/proc/loadavg",
        "/proc/pressure/cpu",
        "/proc/pressure/io",
        "/proc/pressure/memory",
        "/proc/meminfo",
        "/proc/diskstats",
        "/proc/sys/kernel/io_uring_disabled",
        "/sys/fs/cgroup/cpu.max",
        "/sys/fs/cgroup/memory.max",
        "/proc/cpuinfo",
    ] {
        let mut content = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(STATE_BYTES).read_to_end(&mut content));
        if read.is_ok() {
            text += &format!("\n== {path}\n{}", String::from_utf8_lossy(&content));
        }
    }
    text + "\n== df\n" + &output("df", &["-hT"])
}

/// Returns a command's stdout, or an empty string if it cannot be started.
fn output(executable: &str, arguments: &[&str]) -> String {
    let done = Command::new(executable).args(arguments).output();
    done.map(|done| String::from_utf8_lossy(&done.stdout).into_owned()).unwrap_or_default()
}

/// Returns the name and tail of each log, without keys and users. The logs are those of local
/// processes whose command line, as redacted by [`without_secrets`], is in `command_lines`, and the
/// files in `more`. Fails if a file in `more` cannot be read.
pub fn logs(
    command_lines: &[&[String]],
    more: &[PathBuf],
) -> Result<Vec<(String, String)>, Failure> {
    let mut logs = Vec::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let path = process.path();
        let words = fs::read_to_string(path.join("cmdline")).unwrap_or_default();
        let words: Vec<&str> = words.trim_end_matches('\0').split('\0').collect();
        let shown = without_secrets(words.iter().map(|word| (*word).to_owned()));
        if command_lines.iter().any(|line| !line.is_empty() && **line == shown) {
            let pid = process.file_name().to_string_lossy().into_owned();
            logs.extend(log_of(&path, &pid, &words).map(|log| (format!("{pid}.txt"), log)));
        }
    }
    for path in more {
        let mut name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Extracting the archive would keep only the last file of a name.
        while logs.iter().any(|(other, _)| *other == name) {
            name = format!("{}-{name}", logs.len());
        }
        logs.push((name, read_tail(path).map_err(Failure::file(path))?));
    }
    Ok(logs.into_iter().map(|(name, log)| (name, redact::log(&log))).collect())
}

/// Finds a process's log: the file named by its flags, its stderr if that is a file, or the systemd
/// journal.
fn log_of(process: &Path, pid: &str, words: &[&str]) -> Option<String> {
    let at = words.iter().position(|word| word.trim_start_matches('-').starts_with("log-outputs"));
    let outputs =
        at.and_then(|at| words[at].split_once('=').map(|it| it.1).or(words.get(at + 1).copied()));
    let files = outputs.into_iter().flat_map(|outputs| outputs.split(','));
    let files = files.map(|file| process.join("cwd").join(file)).chain([process.join("fd/2")]);
    let mut found = files.filter(|path| path.is_file()).filter_map(|path| read_tail(&path).ok());
    found.next().or_else(|| {
        let pid = format!("_PID={pid}");
        let lines = output("journalctl", &[&pid, "-n", LOG_LINES, "-o", "cat", "--no-pager"]);
        if lines.is_empty() { None } else { Some(lines) }
    })
}

fn read_tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    let mut mark = Vec::new();
    (&mut file).take(2).read_to_end(&mut mark)?;
    file.seek(SeekFrom::Start(len.saturating_sub(LOG_BYTES)))?;
    let mut end = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut end)?;
    // Windows PowerShell's `>` writes UTF-16, in which redaction would find none of its markers.
    let text = match mark[..] {
        [0xff, 0xfe] | [1..=255, 0] => String::from_utf16le_lossy(&end),
        [0xfe, 0xff] | [0, 1..=255] => String::from_utf16be_lossy(&end),
        _ => String::from_utf8_lossy(&end).into_owned(),
    };
    if len <= LOG_BYTES {
        return Ok(text);
    }
    // A partial line may have lost the marker by which its keys are redacted.
    Ok(text.split_once('\n').unwrap_or_default().1.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_given_log_is_kept_and_redacted_in_any_encoding() {
        let line = "\u{feff}{\"user\":\"ann\"}\r\n";
        let utf16: Vec<u8> = line.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let directories = [line.as_bytes(), &utf16].map(|content| {
            let directory = tempfile::tempdir().expect("a directory");
            fs::write(directory.path().join("log"), content).expect("written");
            directory
        });
        let paths = directories.each_ref().map(|it| it.path().join("log"));
        let found = logs(&[], &paths).expect("readable");
        let redacted = "\u{feff}{\"user\":\"…\"}\n".to_owned();
        assert_eq!(found, [("log".to_owned(), redacted.clone()), ("1-log".to_owned(), redacted)]);
    }

    #[test]
    fn the_tail_of_a_log_starts_with_a_whole_line() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let key = "secret".repeat(LOG_BYTES as usize / 4);
        fs::write(&file, format!("request content: {key}\nnext\n")).expect("written");
        assert_eq!(read_tail(file.path()).expect("read"), "next\n");
    }

    #[test]
    fn finds_the_log_of_a_process() {
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        io::Write::write_all(&mut file, b"a line\n").expect("written");
        let stderr = file.reopen().expect("the same file");
        let mut child =
            Command::new("sleep").args(["60.25"]).stderr(stderr).spawn().expect("sleep");
        // `/proc/PID/cmdline` can be empty for a moment after the child has started.
        let arguments = format!("/proc/{}/cmdline", child.id());
        while fs::read(&arguments).expect("a process").is_empty() {
            std::thread::yield_now();
        }
        let words = ["sleep".to_owned(), "60.25".to_owned()];
        let logs = logs(&[&words, &[]], &[file.path().to_owned()]);
        child.kill().expect("it runs");
        child.wait().expect("it exits");
        let logs: Vec<String> = logs.expect("readable").into_iter().map(|(_, log)| log).collect();
        assert_eq!(logs, ["a line\n", "a line\n"]);
    }
}
