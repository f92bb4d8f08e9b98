//! Writes a profile in the format of `go tool pprof`, or as text.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::Write as _;
use std::time::{Duration, SystemTime};

use cored_api::ProfileFormat;
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::encoding::{bytes, string, uint64};

use super::names::{SourceLocation, places};

pub(super) struct Profile {
    /// The sample count for each stack. A stack is its return addresses, innermost first.
    pub(super) stacks: HashMap<Vec<u64>, u64>,
    pub(super) began_at: SystemTime,
    pub(super) took: Duration,
    /// Process CPU time used during the profile.
    pub(super) cpu: Duration,
}

impl Profile {
    pub(super) fn encode(&self, form: ProfileFormat) -> Vec<u8> {
        let addresses: HashSet<u64> = self.stacks.keys().flatten().copied().collect();
        let places = places(addresses);
        match form {
            ProfileFormat::Text => self.text(&places).into_bytes(),
            ProfileFormat::Pprof => self.pprof(&places),
        }
    }

    /// The folded-stacks format that flame graph tools read: one line per stack, with its functions
    /// outermost first and its sample count.
    fn text(&self, places: &HashMap<u64, Vec<SourceLocation>>) -> String {
        let mut lines = BTreeMap::<String, u64>::new();
        for (stack, count) in &self.stacks {
            let functions = stack.iter().rev().flat_map(|address| places[address].iter().rev());
            let names: Vec<_> = functions.map(|place| place.function.replace(';', ",")).collect();
            *lines.entry(names.join(";")).or_default() += count;
        }
        lines.iter().map(|(stack, count)| format!("{stack} {count}\n")).collect()
    }

    /// Encodes a gzipped `Profile` message of pprof's `profile.proto`.
    fn pprof(&self, places: &HashMap<u64, Vec<SourceLocation>>) -> Vec<u8> {
        let mut profile = Vec::new();
        // The string table. Index 0 must be the empty string.
        let mut texts = HashMap::from([(String::new(), 0)]);
        let mut number = |text: &str| {
            let next = texts.len() as u64;
            *texts.entry(text.to_owned()).or_insert(next)
        };
        let mut functions = HashMap::new();
        for (address, places) in places {
            let mut location = numbers(&[(1, *address), (3, *address)]);
            for place in places {
                let next = functions.len() as u64 + 1;
                let function = (number(&place.function), number(&place.file));
                let function = *functions.entry(function).or_insert(next);
                bytes::encode(4, &numbers(&[(1, function), (2, place.line)]), &mut location);
            }
            bytes::encode(4, &location, &mut profile);
        }
        for ((name, file), function) in functions {
            let function = numbers(&[(1, function), (2, name), (3, name), (4, file)]);
            bytes::encode(5, &function, &mut profile);
        }
        // The kernel may deliver fewer signals than requested, so divide the measured CPU time
        // among the samples.
        let period = nanos(self.cpu) / self.stacks.values().sum::<u64>().max(1);
        for (stack, count) in &self.stacks {
            let mut sample = Vec::new();
            uint64::encode_packed(1, stack, &mut sample);
            uint64::encode_packed(2, &[*count, count * period], &mut sample);
            bytes::encode(2, &sample, &mut profile);
        }
        let samples = numbers(&[(1, number("samples")), (2, number("count"))]);
        let cpu = numbers(&[(1, number("cpu")), (2, number("nanoseconds"))]);
        for (field, kind) in [(1, samples), (1, cpu.clone()), (11, cpu)] {
            bytes::encode(field, &kind, &mut profile);
        }
        let began = self.began_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        profile.extend(numbers(&[(9, nanos(began)), (10, nanos(self.took)), (12, period)]));
        let mut texts: Vec<_> = texts.into_iter().collect();
        texts.sort_by_key(|(_, number)| *number);
        for (text, _) in texts {
            string::encode(6, &text, &mut profile);
        }
        let mut compressed = GzEncoder::new(Vec::new(), Compression::default());
        let written = compressed.write_all(&profile);
        written.and_then(|()| compressed.finish()).expect("a Vec grows")
    }
}

/// Encodes a message of integer fields, given as (field number, value).
fn numbers(fields: &[(u32, u64)]) -> Vec<u8> {
    let mut message = Vec::new();
    fields.iter().for_each(|(field, value)| uint64::encode(*field, value, &mut message));
    message
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
