//! Who reaches whom: the state of the links between members, from two samples of each one's metrics.

use std::collections::{BTreeMap, BTreeSet};

use cored_proto::etcdserverpb::Member;

use crate::load::time;
use crate::metrics::{SILENT_S, Sample};
use crate::print::{size, table};

/// A link is reported if it was stalled, or saturated, for this part of the time.
const STALLED_PART: f64 = 0.1;
const SATURATED_PART: f64 = 0.25;

/// Loss is reported from this share and this number of retransmitted segments.
const LOSS_PART: f64 = 0.02;
const LOST_SEGMENTS_MIN: f64 = 5.0;

/// Round trips are reported from this length. Every write and linearizable read waits for one.
const ROUND_TRIP_MS: f64 = 20.0;

/// The samples of the members that responded, and the names of all.
pub struct Links<'a> {
    /// By hexadecimal ID.
    samples: BTreeMap<&'a str, (&'a Sample, &'a Sample)>,
    members: &'a [Member],
}

/// The link from one member, which responded, to another.
#[derive(Clone, Copy)]
struct Link<'a> {
    from: &'a str,
    to: &'a str,
    before: &'a Sample,
    now: &'a Sample,
}

impl Link<'_> {
    fn metric(&self, sample: &Sample, name: &str) -> Option<f64> {
        sample.peers.get(self.to)?.get(name).copied()
    }

    fn get(&self, name: &str) -> f64 {
        self.metric(self.now, name).unwrap_or_default()
    }

    fn growth(&self, name: &str) -> f64 {
        self.metric(self.before, name).map_or(0.0, |before| self.get(name) - before)
    }

    fn rate(&self, name: &str) -> f64 {
        self.now.per_second(self.before, self.growth(name))
    }

    fn round_trip_ms(&self) -> f64 {
        self.get("round_trip_seconds") * 1000.0
    }

    fn is_stalled(&self) -> bool {
        self.stalled_part() >= STALLED_PART
    }

    /// Random loss also causes timeouts, but most segments still arrive.
    fn stalled_part(&self) -> f64 {
        let part = self.rate("stalled_seconds_total");
        if part < 0.5 && self.loss().is_some_and(|loss| loss < 0.5) { 0.0 } else { part }
    }

    fn loss(&self) -> Option<f64> {
        let lost = self.growth("retransmitted_segments_total");
        let part = lost / self.growth("sent_segments_total").max(lost);
        if lost >= LOST_SEGMENTS_MIN && part >= LOSS_PART { Some(part) } else { None }
    }
}

impl<'a> Links<'a> {
    pub fn new(
        samples: impl Iterator<Item = (&'a Sample, &'a Sample)>,
        members: &'a [Member],
    ) -> Links<'a> {
        Links { samples: samples.map(|(before, now)| (&*now.id, (before, now))).collect(), members }
    }

    fn name(&self, id: &str) -> String {
        let member =
            self.members.iter().find(|it| format!("{:x}", it.id) == id && !it.name.is_empty());
        cored_config::escape::one_line(member.map_or(id, |member| &member.name))
    }

    fn names<'i>(&self, ids: impl IntoIterator<Item = &'i str>) -> String {
        let names: BTreeSet<_> = ids.into_iter().map(|id| self.name(id)).collect();
        Vec::from_iter(names).join(", ")
    }

    /// All links, ordered by the names of their members.
    fn all(&self) -> Vec<Link<'a>> {
        let mut all = Vec::new();
        for (&from, &(before, now)) in &self.samples {
            for to in now.peers.keys() {
                all.push(Link { from, to, before, now });
            }
        }
        all.sort_by_cached_key(|link| (self.name(link.from), self.name(link.to)));
        all
    }

    /// Whether `listener` hears `speaker`, or `None` if it did not say.
    fn hears(&self, listener: &str, speaker: &str) -> Option<bool> {
        let (_, now) = self.samples.get(listener)?;
        let silent_s = now.peers.get(speaker)?.get("silent_seconds")?;
        Some(*silent_s < SILENT_S)
    }

    /// A table with a row for each sender and a column for each receiver. Empty without peers.
    pub fn table(&self) -> String {
        let all = self.all();
        let mut ids: Vec<&str> = all.iter().flat_map(|it| [it.from, it.to]).collect();
        ids.sort_by_cached_key(|id| (self.name(id), *id));
        ids.dedup();
        let cell = |from: &str, to: &str| {
            let link = all.iter().find(|it| (it.from, it.to) == (from, to));
            let arrives = self.hears(to, from);
            let returns = self.hears(from, to);
            match (link, arrives.or(returns)) {
                (_, None) => "–".to_owned(),
                (_, Some(false)) => "NO".to_owned(),
                (Some(link), _) if link.is_stalled() => "only small packets".to_owned(),
                (Some(link), _) if returns == Some(true) && link.round_trip_ms() > 0.0 => {
                    time(link.round_trip_ms())
                }
                _ => "yes".to_owned(),
            }
        };
        let row = |from: &&str| {
            [self.name(from)].into_iter().chain(ids.iter().map(|to| cell(from, to))).collect()
        };
        let names: Vec<String> = ids.iter().map(|id| self.name(id)).collect();
        let head: Vec<&str> =
            ["REACHES →"].into_iter().chain(names.iter().map(String::as_str)).collect();
        if ids.is_empty() {
            String::new()
        } else {
            table(&head, &ids.iter().map(row).collect::<Vec<_>>())
        }
    }

    /// Reports members that reject each other because they have different data.
    pub fn two_clusters(&self) -> Option<String> {
        let rejects = |(before, now): &(&Sample, &Sample)| {
            now.rate(before, "cored_foreign_handshakes_total").is_some_and(|rate| rate > 0.0)
        };
        if !self.samples.values().any(rejects) {
            return None;
        }
        // The members of one cluster have the same membership.
        let mut sides = BTreeMap::<BTreeSet<&str>, Vec<&str>>::new();
        for (id, (_, now)) in &self.samples {
            let membership = now.peers.keys().map(String::as_str).chain([*id]).collect();
            sides.entry(membership).or_default().push(id);
        }
        let mut sides: Vec<String> = sides.into_values().map(|ids| self.names(ids)).collect();
        sides.sort();
        if sides.len() == 1 {
            sides.push("members at other endpoints".to_owned());
        }
        Some(format!(
            "There are two clusters with the same name, after --force-new-cluster or the loss of a \
             majority's disks: {}. Decide which data to keep, stop the members of the other, and \
             add them again with empty data directories.",
            sides.join(" against ")
        ))
    }

    pub fn copies(&self) -> Vec<String> {
        let line = |link: Link| {
            let to = self.name(link.to);
            let from = self.name(link.from);
            format!(
                "{to} is copying the checkpoint of {from}. Wait: it serves again when the copy is complete."
            )
        };
        self.all()
            .into_iter()
            .filter(|link| link.get("copying_checkpoint") > 0.0)
            .map(line)
            .collect()
    }

    /// Reports broken and degraded links between members that responded, the most severe first.
    pub fn faults(&self) -> Vec<String> {
        let mut all = self.all();
        all.retain(|link| self.samples.contains_key(link.to));
        let mut found = self.cuts(&all);
        let is_heard = |link: &Link| {
            [self.hears(link.to, link.from), self.hears(link.from, link.to)] == [Some(true); 2]
        };
        all.retain(is_heard);
        let worst = |value: &dyn Fn(&Link) -> f64, least: f64| {
            let link = all
                .iter()
                .filter(|link| value(link) >= least)
                .max_by(|a, b| value(a).total_cmp(&value(b)))?;
            Some((*link, self.name(link.from), self.name(link.to)))
        };
        if let Some((_, from, to)) = worst(&|it| it.stalled_part(), STALLED_PART) {
            found.push(format!("Large packets from {from} to {to} are lost, while small ones arrive. Check the MTU along that path, then its error counters."));
        }
        if let Some((link, from, to)) =
            worst(&|it| it.rate("saturated_seconds_total"), SATURATED_PART)
        {
            let rate = size(link.rate("sent_bytes_total") as u64);
            found.push(format!("The link from {from} to {to} is saturated at {rate}/s, which slows writes. Write less, or give it more bandwidth."));
        } else if let Some((link, from, to)) = worst(&|it| it.loss().unwrap_or_default(), LOSS_PART)
        {
            let percent = link.loss().unwrap_or_default() * 100.0;
            found.push(format!("The network loses packets: {from} resends {percent:.0} % of those for {to}. Check that path for errors and congestion."));
        }
        if let Some((link, from, to)) = worst(&|it| it.round_trip_ms(), ROUND_TRIP_MS) {
            let took = time(link.round_trip_ms());
            found.push(format!("A round trip from {from} to {to} takes {took}, and every write waits for one. Check the route, or move the members closer."));
        }
        found
    }

    fn cuts(&self, all: &[Link<'a>]) -> Vec<String> {
        const ADVICE: &str = "Check the network and the firewalls between their peer URLs.";
        let state = |link: &Link| (self.hears(link.to, link.from), self.hears(link.from, link.to));
        let mut cut: Vec<_> =
            all.iter().filter(|it| state(it) == (Some(false), Some(false))).copied().collect();
        let mut found = Vec::new();
        // Name the member with the most cut links, together with those that have the same ones.
        let others = |cut: &[Link<'a>], from: &str| -> BTreeSet<&'a str> {
            cut.iter().filter(|link| link.from == from).map(|link| link.to).collect()
        };
        while let Some(far) =
            cut.iter().rev().map(|link| others(&cut, link.from)).max_by_key(BTreeSet::len)
        {
            let near: BTreeSet<&str> =
                cut.iter().map(|link| link.from).filter(|from| others(&cut, from) == far).collect();
            cut.retain(|link| !near.contains(link.from) && !near.contains(link.to));
            found.push(format!(
                "The network is cut between {} and {}. {ADVICE}",
                self.names(near),
                self.names(far)
            ));
        }
        let mut one_way = BTreeMap::<_, Vec<_>>::new();
        for link in all.iter().filter(|it| state(it) == (Some(false), Some(true))) {
            one_way.entry(self.name(link.from)).or_default().push(link.to);
        }
        let line = |(from, to)| {
            format!(
                "{from} cannot reach {}, although the other direction works. {ADVICE}",
                self.names(to)
            )
        };
        found.extend(one_way.into_iter().map(line));
        found
    }
}
