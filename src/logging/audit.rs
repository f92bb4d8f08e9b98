//! The file of `--audit-log`. Like the other outputs, it has its own thread and a bounded queue.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};

use cored_api::admission::audit::{AuditLog, Priority};
use cored_conditions::{Finding, Kind, of_member};
use cored_config::{Config, Rotation, escape};
use cored_store::tenants::Meter;
use parking_lot::Mutex;

use super::output::{self, Output, append_to};
use super::rotation::RotatingFile;

/// Used unless `--enable-log-rotation` sets another.
const ROTATION: Rotation = Rotation {
    size_bytes_max: 100 << 20,
    age_max: None,
    backups_max: Some(10),
    local_time: false,
    compress: false,
};

/// The rates of each user, and of all callers without an identity together. Denials need five hours
/// to rotate all files away. The other rate allows about 5,000 audited calls a second.
const DENIAL_BYTES_PER_S: i64 = 64 << 10;
const ACCESS_BYTES_PER_S: i64 = 1 << 20;
const BURST_NS: u64 = 60_000_000_000;

/// The use of those rates. There are at most three entries for each name that a user or a client
/// certificate has, and idle ones are removed.
#[derive(Default)]
struct Rates(HashMap<(Option<Arc<str>>, Priority), Meter>);

impl Rates {
    /// Charges a line to its owner. Returns whether it may be logged.
    fn admit(
        &mut self,
        bytes: usize,
        priority: Priority,
        owner: Option<&Arc<str>>,
        now_ns: u64,
    ) -> bool {
        let per_second = match priority {
            Priority::Denial | Priority::FailedLogin => DENIAL_BYTES_PER_S,
            Priority::Access => ACCESS_BYTES_PER_S,
            Priority::Admin => return true,
        };
        if self.0.len() == self.0.capacity() {
            self.0.retain(|_, meter| meter.wait_ns(now_ns) > 0);
            self.0.reserve(self.0.len() + 64);
        }
        let meter = self.0.entry((owner.cloned(), priority)).or_default();
        meter.pace(bytes as u64, per_second, now_ns, BURST_NS).is_some()
    }
}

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
            let cause = format!(
                "{} has lost {} lines of its audit log",
                of_member().member(),
                unwritten + failed
            );
            of_member().note(Finding::new(Kind::AuditLogFails, cause));
        }
        unwritten += failed;
    };
    let output = Output::start(Box::new(write), Box::new(drop_notice))?;
    let output = OUTPUT.get_or_init(|| output).clone();
    let prefixes = config.audit_prefixes.iter().map(|prefix| prefix.clone().into_bytes()).collect();
    let rates = Mutex::new(Rates::default());
    let started = Instant::now();
    let write = move |line: &str, priority, owner: Option<&Arc<str>>| {
        let line = escape::json(line);
        let now_ns = started.elapsed().as_nanos() as u64;
        let mut rates = rates.lock();
        if rates.admit(line.len(), priority, owner, now_ns) {
            output.add(&line, priority == Priority::Admin)
        } else {
            output.count_dropped()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_lines_displaces_only_those_of_its_owner() {
        let (mut rates, [ann, bob]) = (Rates::default(), ["ann", "bob"].map(Arc::<str>::from));
        let mut mib =
            |priority, owner| (0..100).filter(|_| rates.admit(1 << 20, priority, owner, 0)).count();
        assert_eq!([None, Some(&ann), None].map(|owner| mib(Priority::Denial, owner)), [4, 4, 0]);
        assert_eq!([&ann, &bob, &ann].map(|owner| mib(Priority::Access, Some(owner))), [61, 61, 0]);
        assert_eq!(mib(Priority::Admin, Some(&ann)), 100);
    }
}
