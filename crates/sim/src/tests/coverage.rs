//! Checks that the simulation reaches every probe, and every kind of fault, message, record, log
//! event and error. All are read from the source text, so a new one must occur or be listed here.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::statistics::PROBES;
use crate::{Batch, Category, Plan, Statistics};

/// Kinds that cannot occur in the simulation, each with the reason.
const EXCEPTIONS: &[(Category, &str, &str)] = &[
    (Category::PeerMessage, "Token", "the server issues tokens outside the engine"),
    (Category::PeerMessage, "Ping", "the server measures round trips outside the engine"),
    (Category::PeerMessage, "Pong", "the response to a `Ping`"),
    (Category::CoreMessage, "Control::Revoked", "core 0 sends it only to itself, within a turn"),
    (Category::Error, "Invalid", "its clients are honest, and a peer loses its connection instead"),
];

/// Probes that are reached in fewer than one of 500 seeds. Only a long batch shows them.
const RARE_PROBES: &[&str] = &[
    "a compaction overtakes a current read",
    "a new leader has a longer but older log",
    "a new leader holds a reply of its predecessor",
    "an offer of a checkpoint is outdated",
    "fetched entries overwrite the log of a new leader",
];

/// Any change to the engine changes the course of all seeds. The test therefore runs rounds of seeds
/// until everything has occurred, and gives up only after so many that chance is no explanation.
const ROUNDS: RangeInclusive<u64> = 3..=30;

/// A cluster without a leader does little that could go wrong.
const LEADER_PERCENT_MIN: u64 = 50;

#[test]
#[ignore = "takes a few minutes of CPU time"]
fn every_kind_of_event_and_every_probe_occurs() {
    let standby = Plan { follows: true, ..Plan::cluster(3) };
    let plans =
        [(Plan::cluster(3), 150), (Plan::cluster(5), 30), (standby, 30), (Plan::default(), 400)];
    let mut totals = plans.map(|_| Statistics::default());
    for round in 1..=*ROUNDS.end() {
        for ((plan, seeds), total) in plans.iter().zip(&mut totals) {
            // The other tests start at seed 0.
            let report = Batch::new(round * 1_000_000..round * 1_000_000 + seeds).run(*plan);
            assert_eq!(report.failed(), 0, "{plan:?}\n{report}");
            total.add(&report.statistics);
        }
        let missing = missing(&totals);
        println!("round {round}: {missing:#?}");
        if missing.is_empty() && ROUNDS.contains(&round) {
            let percent = totals[0].leader_percent();
            assert!(percent >= LEADER_PERCENT_MIN, "only {percent} % of the steps have a leader");
            return;
        }
    }
    panic!("{}", missing(&totals).join("\n"));
}

fn missing(totals: &[Statistics]) -> Vec<String> {
    let mut total = Statistics::default();
    totals.iter().for_each(|part| total.add(part));
    let probes = total.missed_probes().filter(|probe| !RARE_PROBES.contains(probe));
    let mut missing: Vec<_> = probes.map(|probe| format!("never reached: {probe}")).collect();
    for (category, name) in declared_kinds() {
        let nested = format!("{name}::");
        let occurs = total.kinds(category).any(|(it, _)| it == name || it.starts_with(&nested));
        let is_exception = EXCEPTIONS.iter().any(|it| (it.0, it.1) == (category, &name));
        assert!(!(occurs && is_exception), "{category:?} {name} needs no exception");
        missing.extend(
            (!occurs && !is_exception).then(|| format!("{category:?} {name} never occurs")),
        );
    }
    missing
}

#[test]
fn the_counted_names_are_those_in_the_source() {
    let declared = declared_kinds();
    let is_declared = |category, name: &str| declared.contains(&(category, name.to_owned()));
    assert!(EXCEPTIONS.iter().all(|(category, name, _)| is_declared(*category, name)));
    assert!(RARE_PROBES.iter().all(|probe| PROBES.contains(probe)));
    let statistics = Batch::new(0..3).run(Plan::cluster(3)).statistics;
    for (category, _) in &declared {
        assert!(statistics.kinds(*category).next().is_some(), "no {category:?}");
        for (name, _) in statistics.kinds(*category) {
            let outer = name.split_once("::").map_or(name, |(outer, _)| outer);
            assert!(is_declared(*category, name) || is_declared(*category, outer), "{name}");
        }
    }
}

fn declared_kinds() -> Vec<(Category, String)> {
    let mut kinds = Vec::new();
    for (category, file, name) in [
        (Category::Fault, "sim/src/world/faults.rs", "Fault"),
        (Category::Job, "sim/src/world/background.rs", "JobOutcome"),
        (Category::Logged, "sim/src/wal_model.rs", "Logged"),
        (Category::PeerMessage, "engine/src/engine/peer_message/mod.rs", "PeerMessage"),
        (Category::LogEvent, "engine/src/engine/turn/log_event.rs", "LogEvent"),
        (Category::Error, "engine/src/request/mod.rs", "Error"),
    ] {
        kinds.extend(variants(file, name).into_iter().map(|(variant, _)| (category, variant)));
    }
    // Most core messages wrap the messages of one protocol, as in `Reads(reads::Message)`.
    for (outer, rest) in variants("engine/src/engine/message/mod.rs", "Message") {
        match rest.strip_prefix('(').and_then(|rest| rest.strip_suffix("::Message),")) {
            Some(module) => {
                let inner = variants(&format!("engine/src/engine/message/{module}.rs"), "Message");
                let names = inner.into_iter().map(|(inner, _)| format!("{outer}::{inner}"));
                kinds.extend(names.map(|name| (Category::CoreMessage, name)));
            }
            None => kinds.push((Category::CoreMessage, outer)),
        }
    }
    kinds
}

/// The variants of an enum, each with the rest of its line. Relies on the layout of rustfmt.
fn variants(file: &str, name: &str) -> Vec<(String, String)> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{file}: {error}"));
    let Some((_, body)) = text.split_once(&format!(" enum {name} {{\n")) else {
        panic!("{file} has no enum {name}");
    };
    let lines = body.lines().take_while(|line| *line != "}");
    let variant = |line: &str| {
        let line = line.strip_prefix("    ").filter(|it| it.starts_with(char::is_uppercase))?;
        let (variant, rest) = line.split_at(line.find(|c: char| !c.is_alphanumeric())?);
        Some((variant.to_owned(), rest.to_owned()))
    };
    lines.filter_map(variant).collect()
}
