//! Sends SIGKILL at random times under four writers. Acknowledged writes must survive with their
//! revisions, revisions must have no gaps, no revision that a client has seen may be reused, and a
//! watch must resume where it was interrupted. `CORED_KILLS` sets the number of kills (200 in CI).
//! Two thirds of the runs checkpoint continuously.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cored_random::Random;
use serde_json::{Value, json};

use crate::common;
use crate::common::http::{Lines, b64, number, text};
use crate::common::wait::{pace, wait_until};
use crate::common::workload::crc_defeating_value;
use crate::common::{Http, Server};

const WRITERS: usize = 4;
/// Number of keys per writer. Few, so that they are overwritten and deleted often.
const KEYS: u64 = 40;

/// A checkpoint threshold small enough to trigger several per second.
const CHECKPOINT_BYTES: &str = "32768";

#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    key: String,
    /// `None` for a deletion.
    value: Option<String>,
}

/// All changes by revision, in the order of the events.
type History = BTreeMap<i64, Vec<Change>>;

/// The acknowledged changes of all writers, by revision.
#[derive(Default)]
struct AckedChanges(Mutex<History>);

impl AckedChanges {
    fn note(&self, revision: i64, changes: Vec<Change>) {
        let before = self.0.lock().unwrap().insert(revision, changes.clone());
        assert!(
            before.is_none(),
            "revision {revision} was acknowledged for {before:?} and {changes:?}"
        );
    }
}

/// Writes until the server dies. Every value is unique in the test, so a write applied twice would
/// be detected.
fn write(port: u16, writer: usize, serial: &AtomicU64, acknowledged: &AckedChanges, seed: u64) {
    let Ok(mut http) = Http::try_connect(port) else { return };
    let mut random = Random::new(seed);
    loop {
        let n = serial.fetch_add(1, Ordering::Relaxed);
        let key = |i: u64| format!("kill/{}/{writer}", i % KEYS);
        let value = crc_defeating_value(&format!("{writer}-{n}"));
        let put = |i| Change { key: key(i), value: Some(value.clone()) };
        let done = match random.below(10) {
            0 => delete(&mut http, &key(random.below(KEYS))),
            // The keys of all writers interleave, so other writers' keys lie between these three.
            1 | 2 => transaction(&mut http, vec![put(n), put(n + 13), put(n + 29)]),
            _ => http.put(&key(n), &value).map(|response| {
                let revision =
                    response.unwrap_or_else(|rejection| panic!("a put was rejected: {rejection}"));
                Some((revision, vec![put(n)]))
            }),
        };
        match done {
            Ok(Some((revision, changes))) => acknowledged.note(revision, changes),
            Ok(None) => {}
            Err(_) => return,
        }
    }
}

type WriteResult = io::Result<Option<(i64, Vec<Change>)>>;

fn delete(http: &mut Http, key: &str) -> WriteResult {
    let (status, response) = http.call("/v3/kv/deleterange", &json!({"key": b64(key)}))?;
    assert_eq!(status, 200, "{response}");
    let happened = number(&response["deleted"]) == 1;
    let change = Change { key: key.to_owned(), value: None };
    Ok(happened.then(|| (number(&response["header"]["revision"]), vec![change])))
}

fn transaction(http: &mut Http, changes: Vec<Change>) -> WriteResult {
    let put = |c: &Change| json!({"request_put": {"key": b64(&c.key), "value": b64(c.value.as_ref().expect("a put"))}});
    let success: Vec<Value> = changes.iter().map(put).collect();
    let (status, response) = http.call("/v3/kv/txn", &json!({ "success": success }))?;
    assert_eq!(status, 200, "{response}");
    Ok(Some((number(&response["header"]["revision"]), changes)))
}

/// A watch of all keys that resumes after a restart from the last revision it saw.
#[derive(Default)]
struct Watcher {
    seen: History,
    last: i64,
}

impl Watcher {
    fn open(&self, port: u16) -> io::Result<Lines> {
        let from = self.last.max(1) + 1;
        Http::try_connect(port)?.stream(
            "/v3/watch",
            &json!({"create_request": {"key": b64("kill/"), "range_end": b64("kill0"), "start_revision": from.to_string()}}),
        )
    }

    /// Reads events until the connection breaks or the event of revision `upto` has arrived.
    fn follow(&mut self, mut lines: Lines, upto: i64) -> io::Result<()> {
        while self.last < upto {
            let Some(message) = lines.next()? else { return Ok(()) };
            let result = &message["result"];
            assert_ne!(result["canceled"], true, "the watch is canceled: {message}");
            for event in result["events"].as_array().into_iter().flatten() {
                self.take(event);
            }
        }
        Ok(())
    }

    fn take(&mut self, event: &Value) {
        let revision = number(&event["kv"]["mod_revision"]);
        assert!(
            revision == self.last + 1 || revision == self.last || self.last == 0,
            "the watch goes from revision {} to {revision}",
            self.last
        );
        self.last = revision;
        let deleted = event["type"] == "DELETE";
        let value = (!deleted).then(|| text(&event["kv"]["value"]));
        let change = Change { key: text(&event["kv"]["key"]), value };
        self.seen.entry(revision).or_default().push(change);
    }
}

fn current(server: &Server) -> i64 {
    let (status, response) = server.call("/v3/kv/range", &json!({"key": b64("?")}));
    assert_eq!(status, 200, "{response}");
    number(&response["header"]["revision"])
}

/// The complete history that the server returns.
fn complete_history(server: &Server, upto: i64) -> History {
    let mut watcher = Watcher::default();
    let lines = watcher.open(server.place.client).expect("a watch");
    watcher.follow(lines, upto).expect("the whole history");
    watcher.seen
}

#[test]
fn nothing_acknowledged_is_lost() {
    let kills = common::count("CORED_KILLS", 12);
    let mut random = Random::new(common::count("CORED_SEED", 1) as u64);
    let mut server = Server::start();
    let port = server.place.client;
    let serial = Arc::new(AtomicU64::new(1));
    let acknowledged = Arc::new(AckedChanges::default());
    let watcher = Arc::new(Mutex::new(Watcher::default()));
    for kill in 0..kills {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let (serial, acknowledged) = (serial.clone(), acknowledged.clone());
                let seed = random.below(u64::MAX >> 33);
                std::thread::spawn(move || write(port, writer, &serial, &acknowledged, seed))
            })
            .collect();
        let watching = {
            let watcher = watcher.clone();
            std::thread::spawn(move || {
                let mut watcher = watcher.lock().unwrap();
                if let Ok(lines) = watcher.open(port) {
                    let _ = watcher.follow(lines, i64::MAX);
                }
            })
        };
        // However slow the machine is, every run has writes, and the second one has a checkpoint.
        let count = || acknowledged.0.lock().unwrap().len();
        let before = count();
        wait_until("a write is acknowledged", || count() > before);
        if kill == 1 && !common::is_other_server() {
            wait_until("there is a checkpoint", || latest_checkpoint(&server) > 0);
        }
        pace(Duration::from_millis(20 + random.below(250)));
        server.process.kill();
        for thread in writers {
            thread.join().expect("a writer saw nothing wrong");
        }
        watching.join().expect("the watch saw nothing wrong");
        let checkpoints = |command: &mut Command| {
            if kill % 3 != 2 && !common::is_other_server() {
                command.args(["--checkpoint-wal-bytes", CHECKPOINT_BYTES, "--value-cache-bytes=0"]);
            }
        };
        if kill % 7 == 3 {
            kill_while_starting(&mut server, &mut random, checkpoints);
        }
        server.restart_with(checkpoints);
        check(&server, &acknowledged, &mut watcher.lock().unwrap());
    }
    let upto = current(&server);
    let history = complete_history(&server, upto);
    assert_eq!(history, watcher.lock().unwrap().seen, "the watch and the server's history differ");
    assert_values_once(&history);
    let checkpoints = latest_checkpoint(&server);
    assert!(common::is_other_server() || kills < 6 || checkpoints > 0, "no checkpoint was made");
    println!(
        "{kills} kills, {} acknowledged, revision {upto}, {checkpoints} checkpoints",
        acknowledged.0.lock().unwrap().len()
    );
}

/// The sorted names of the files with this extension in a subdirectory of the member directory.
fn files(server: &Server, part: &str, extension: &str) -> Vec<String> {
    let entries = fs::read_dir(server.place.member().join(part)).into_iter().flatten();
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<_> = names.filter(|name| name.ends_with(extension)).collect();
    names.sort();
    names
}

/// The size of the WAL directory, including spare files.
fn wal_bytes(server: &Server) -> u64 {
    let entries = fs::read_dir(server.place.member().join("wal")).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum()
}

/// The number of the latest checkpoint, or 0 if there is none.
fn latest_checkpoint(server: &Server) -> u64 {
    let manifests = files(server, "checkpoint", ".manifest");
    manifests.last().map_or(0, |name| name[..12].parse().expect("a number"))
}

#[test]
fn the_wal_stays_small_however_much_is_written() {
    if common::skips_other_server() {
        return;
    }
    const MEGABYTES: usize = 400;
    let small = |command: &mut Command| {
        command.args([
            "--cores",
            "1",
            "--checkpoint-wal-bytes",
            "1048576",
            "--value-cache-bytes=0",
        ]);
    };
    let mut server = Server::start_with(small);
    let value = |n: usize| format!("{n:08}").repeat(1 << 17);
    let put = |server: &Server, n: usize| server.put_large(&format!("log/{}", n % 8), &value(n));
    let mut most = 0;
    for n in 0..MEGABYTES {
        let revision = put(&server, n);
        if n % 16 == 15 {
            let compact = json!({"revision": revision.to_string(), "physical": true});
            let (status, response) = server.call("/v3/kv/compaction", &compact);
            assert_eq!(status, 200, "{response}");
            most = most.max(wal_bytes(&server));
        }
    }
    // The bound is twice the checkpoint threshold plus 128 MB.
    let made = latest_checkpoint(&server);
    assert!(most <= 130 << 20, "{most} bytes of WAL at the peak, {made} checkpoints");
    server.process.kill();
    server.restart_with(small);
    for n in MEGABYTES - 8..MEGABYTES {
        assert!(
            server.get(&format!("log/{}", n % 8)).as_deref() == Some(&*value(n)),
            "{n} is lost"
        );
    }
    println!("{MEGABYTES} MB, at most {most} bytes of logs, {made} checkpoints");
}

/// The values are small, but each write fills a whole WAL block.
#[test]
fn wal_padding_counts_toward_the_checkpoint_threshold() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start_with(|command| {
        command.args(["--checkpoint-wal-bytes", "1048576"]);
    });
    for n in 0..400 {
        server.put(&n.to_string(), "x");
    }
    assert!(server.process.output.wait_for("created a checkpoint", 0));
}

/// Kills the server during startup, which must not harm the next startup.
fn kill_while_starting(
    server: &mut Server,
    random: &mut Random,
    change: impl FnOnce(&mut Command),
) {
    let mut command = server.place.command();
    change(&mut command);
    let mut process = common::Process::spawn(&mut command);
    pace(Duration::from_millis(random.below(120)));
    process.kill();
}

/// Checks after a restart that the watch resumes without a gap and has seen all acknowledged
/// changes.
fn check(server: &Server, acknowledged: &AckedChanges, watcher: &mut Watcher) {
    let upto = current(server);
    assert!(upto >= watcher.last, "revision {upto} after the watch saw {}", watcher.last);
    let lines = watcher.open(server.place.client).expect("a watch");
    watcher.follow(lines, upto).expect("the watch resumes");
    for (revision, changes) in acknowledged.0.lock().unwrap().iter() {
        assert_eq!(
            watcher.seen.get(revision),
            Some(changes),
            "the watch differs from what was acknowledged at revision {revision}"
        );
    }
}

/// Checks that no write was executed twice.
fn assert_values_once(history: &History) {
    let mut values = BTreeMap::new();
    for (revision, changes) in history {
        for value in changes.iter().filter_map(|change| change.value.as_ref()) {
            let before = values.insert(value, revision).filter(|before| *before != revision);
            assert_eq!(before, None, "{value} was written again at revision {revision}");
        }
    }
}
