//! The file of `--audit-log`. Like the other outputs, it has its own thread and a bounded queue.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};

use cored_api::audit::{AuditLog, Priority};
use cored_config::{Config, Rotation};
use cored_store::tenants::Meter;

use super::append_to;
use super::output::{self, Output};
use super::rotation::RotatingFile;

/// Used unless `--enable-log-rotation` sets another.
const ROTATION: Rotation = Rotation {
    size_bytes_max: 100 << 20,
    age_max: None,
    backups_max: Some(10),
    local_time: false,
    compress: false,
};

/// Anyone can cause denials. At this rate, they need five hours to rotate all files away.
const DENIAL_BYTES_PER_S: i64 = 64 << 10;
const DENIAL_BURST_NS: u64 = 60_000_000_000;

static OUTPUT: OnceLock<Output> = OnceLock::new();

/// Opens the audit log, if there is one.
pub fn open(config: &Config) -> io::Result<Option<Arc<AuditLog>>> {
    let Some(path) = &config.audit_log else {
        let missing = io::Error::other("--audit-prefixes needs --audit-log");
        return if config.audit_prefixes.is_empty() { Ok(None) } else { Err(missing) };
    };
    let mut file = open_file(Path::new(path), config.log.rotation.unwrap_or(ROTATION))?;
    let mut unwritten = 0;
    let write = move |lines: &[u8]| {
        if unwritten > 0 && file(drop_notice(unwritten).as_bytes()) == 0 {
            unwritten = 0;
        }
        let failed = file(lines);
        if failed > 0 {
            tracing::error!(lines = failed, "cannot write to the audit log");
        }
        unwritten += failed;
    };
    let output = Output::start(Box::new(write), Box::new(drop_notice))?;
    let output = OUTPUT.get_or_init(|| output).clone();
    let prefixes = config.audit_prefixes.iter().map(|prefix| prefix.clone().into_bytes()).collect();
    let (denials, started) = (Meter::default(), Instant::now());
    let write = move |line: &str, priority| {
        let (bytes, now_ns) = (line.len() as u64, started.elapsed().as_nanos() as u64);
        let is_within_rate =
            || denials.pace(bytes, DENIAL_BYTES_PER_S, now_ns, DENIAL_BURST_NS).is_some();
        match priority {
            Priority::Denial if !is_within_rate() => output.count_dropped(),
            _ => output.add(line, priority == Priority::Admin),
        }
    };
    Ok(Some(Arc::new(AuditLog { prefixes, write: Box::new(write) })))
}

pub(super) fn finish(deadline: Instant) {
    OUTPUT.get().inspect(|output| output.finish(deadline));
}

/// Writes lines, and returns how many it could not.
type Writer = Box<dyn FnMut(&[u8]) -> u64 + Send>;

/// A pipe or a device, such as `/dev/stdout`, is not rotated.
fn open_file(path: &Path, rotation: Rotation) -> io::Result<Writer> {
    if path.metadata().is_ok_and(|it| !it.is_file()) {
        let file = append_to(path)?;
        return Ok(Box::new(move |lines| {
            let lines = lines.split_inclusive(|byte| *byte == b'\n');
            lines.map(|line| u64::from(!output::write(&file, line))).sum()
        }));
    }
    let mut file = RotatingFile::open(path, rotation)?;
    Ok(Box::new(move |lines| file.write(lines)))
}

fn drop_notice(count: u64) -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let time = cored_os::timestamp(now.as_micros() as u64);
    format!("{}\n", serde_json::json!({ "time": time, "dropped": count }))
}
