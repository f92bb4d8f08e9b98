//! The conditions that hold now.
//!
//! A *reporter* that sees a state calls [`Conditions::update`] with all that it finds, which also
//! clears what it no longer finds. Code that sees only failures, and never their end, calls
//! [`Conditions::note`], and the condition lasts while they recur.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use cored_proto::etcdserverpb::AlarmMember;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::kind::{Impact, Kind};

/// For how long a noted condition outlasts its last occurrence.
const NOTED_MS: u64 = 10_000;

/// Further subjects of a noted kind are left out, because other machines may choose them.
const NOTED_SUBJECTS_MAX: usize = 16;

/// A cause may quote another machine.
const CAUSE_BYTES_MAX: usize = 1500;

static MEMBER: LazyLock<Arc<Conditions>> = LazyLock::new(Arc::default);

/// The conditions of this process. Like the log, any thread can report to them.
pub fn of_member() -> &'static Arc<Conditions> {
    &MEMBER
}

/// The parts of a member that each report their own conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporter {
    Startup,
    /// The repair of a corrupt index before the start.
    Repair,
    /// Core 0, for the engine, the peers and a standby's source.
    Coordinator,
    /// The thread that watches the cores.
    Cores,
    /// The thread that watches limits and files.
    Limits,
    Governor,
    Builds,
    Copies,
    /// The comparison of the members' hashes after a compaction.
    HashChecks,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub kind: Kind,
    /// Tells apart several of one kind: a member, a file or a certificate. Usually empty.
    pub subject: String,
    /// A sentence without its period, which names the members concerned.
    pub cause: String,
    /// The alarm that it stands for, which the health checks render as etcd does.
    pub alarm: Option<AlarmMember>,
    /// Replaces the kind's next step, if the cause allows a more exact one.
    pub advice: Option<&'static str>,
}

impl Finding {
    pub fn new(kind: Kind, cause: String) -> Finding {
        Finding::about(kind, "", cause)
    }

    /// Escapes control characters. Both texts may quote another machine, and are shown on terminals.
    pub fn about(kind: Kind, subject: impl Into<String>, cause: String) -> Finding {
        let mut cause = printable(cause);
        cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX));
        Finding { kind, subject: printable(subject.into()), cause, alarm: None, advice: None }
    }

    fn next_step(&self) -> &'static str {
        self.advice.unwrap_or(self.kind.next_step())
    }
}

fn printable(text: String) -> String {
    if !text.contains(char::is_control) {
        return text;
    }
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// A finding, and since when it holds.
#[derive(Clone, Debug)]
pub struct Condition {
    pub finding: Finding,
    /// In Unix milliseconds.
    pub since_ms: u64,
    /// By the monotonic clock, like the next field.
    set_ms: u64,
    /// When it was last reported.
    seen_ms: u64,
    /// `None` if it was noted.
    reporter: Option<Reporter>,
    /// Whether it has outlasted its kind's grace period, and was logged.
    is_announced: bool,
}

type Entries = BTreeMap<(Kind, String), Condition>;

/// A member's conditions. The lock is never held during I/O.
#[derive(Debug, Default)]
pub struct Conditions {
    member: OnceLock<String>,
    peer_urls: OnceLock<Vec<String>>,
    entries: Mutex<Entries>,
}

impl Conditions {
    /// Only the first call has an effect.
    pub fn set_member(&self, name: &str) {
        self.member.get_or_init(|| name.to_owned());
    }

    /// `coredctl cluster init` finds the peer port by them. Only the first call has an effect.
    pub fn set_peer_urls(&self, urls: Vec<String>) {
        self.peer_urls.get_or_init(|| urls);
    }

    /// The member's name, for use in causes.
    pub fn member(&self) -> &str {
        self.member.get().map_or("this member", String::as_str)
    }

    /// Replaces all conditions of `reporter`. Those that still hold keep their time.
    pub fn update(&self, reporter: Reporter, findings: impl IntoIterator<Item = Finding>) {
        self.update_at(reporter, findings.into_iter().collect(), monotonic_ms());
    }

    fn update_at(&self, reporter: Reporter, findings: Vec<Finding>, now_ms: u64) {
        let mut entries = self.entries.lock();
        let is_found = |old: &Finding| {
            findings.iter().any(|new| new.kind == old.kind && new.subject == old.subject)
        };
        clear_if(&mut entries, now_ms, |it| {
            it.reporter == Some(reporter) && !is_found(&it.finding)
        });
        for finding in findings {
            set(&mut entries, finding, Some(reporter), now_ms);
        }
    }

    /// Sets a condition, which clears itself ten seconds after the last call.
    pub fn note(&self, finding: Finding) {
        self.note_at(finding, monotonic_ms());
    }

    fn note_at(&self, finding: Finding, now_ms: u64) {
        let mut entries = self.entries.lock();
        let is_other = |(kind, subject): &&(Kind, String)| {
            *kind == finding.kind && *subject != finding.subject
        };
        if entries.keys().filter(is_other).count() < NOTED_SUBJECTS_MAX {
            set(&mut entries, finding, None, now_ms);
        }
    }

    /// Announces and clears the conditions that are due. Call it at least once a second.
    pub fn tick(&self) {
        self.tick_at(monotonic_ms());
    }

    fn tick_at(&self, now_ms: u64) {
        let mut entries = self.entries.lock();
        clear_if(&mut entries, now_ms, |it| {
            it.reporter.is_none() && now_ms >= it.seen_ms + NOTED_MS
        });
        for condition in entries.values_mut() {
            condition.announce_if_due(now_ms);
        }
    }

    /// All conditions, in the order of their kinds.
    pub fn all(&self) -> Vec<Condition> {
        self.entries.lock().values().cloned().collect()
    }

    /// Those that have outlasted their grace period.
    pub fn announced(&self) -> Vec<Condition> {
        self.entries.lock().values().filter(|it| it.is_announced).cloned().collect()
    }

    /// The first finding of this kind.
    pub fn get(&self, kind: Kind) -> Option<Finding> {
        self.entries.lock().values().find(|it| it.finding.kind == kind).map(|it| it.finding.clone())
    }

    /// The announced conditions, as `docs/operations/conditions.md` describes them.
    pub fn to_json(&self) -> Value {
        let conditions: Vec<Value> = self.announced().iter().map(Condition::to_json).collect();
        let peer_urls = self.peer_urls.get();
        json!({ "member": self.member(), "peer_urls": peer_urls, "conditions": conditions })
    }
}

fn monotonic_ms() -> u64 {
    cored_os::monotonic_ns(true) as u64 / 1_000_000
}

fn set(entries: &mut Entries, finding: Finding, reporter: Option<Reporter>, now_ms: u64) {
    let key = (finding.kind, finding.subject.clone());
    let condition = entries.entry(key).or_insert_with(|| Condition {
        finding: finding.clone(),
        since_ms: cored_os::unix_ms(),
        set_ms: now_ms,
        seen_ms: now_ms,
        reporter,
        is_announced: false,
    });
    // Both may report one fault. The reporter's finding counts, because it also sees the end.
    if reporter.is_none() && condition.reporter.is_some() {
        return;
    }
    condition.reporter = reporter;
    condition.finding = finding;
    condition.seen_ms = now_ms;
    condition.announce_if_due(now_ms);
}

fn clear_if(entries: &mut Entries, now_ms: u64, is_over: impl Fn(&Condition) -> bool) {
    for (_, cleared) in entries.extract_if(.., |_, condition| is_over(condition)) {
        if !cleared.is_announced {
            continue;
        }
        let Finding { kind, subject, .. } = &cleared.finding;
        tracing::info!(
            condition = kind.name(),
            subject = (!subject.is_empty()).then_some(subject.as_str()),
            lasted_ms = now_ms.saturating_sub(cleared.set_ms),
            "{}",
            kind.cleared()
        );
    }
}

impl Condition {
    fn announce_if_due(&mut self, now_ms: u64) {
        let Finding { kind, cause, .. } = &self.finding;
        if self.is_announced || now_ms.saturating_sub(self.set_ms) < kind.grace_ms() {
            return;
        }
        self.is_announced = true;
        let condition = kind.name();
        let next = self.finding.next_step();
        // A long start is no error, although requests fail meanwhile.
        if kind.impact() == Impact::Warning || *kind == Kind::Starting {
            tracing::warn!(condition, cause, next, "{}", kind.summary());
        } else {
            tracing::error!(condition, cause, next, "{}", kind.summary());
        }
    }

    fn to_json(&self) -> Value {
        let Finding { kind, subject, cause, .. } = &self.finding;
        json!({
            "name": kind.name(),
            "severity": kind.impact().severity(),
            "since": cored_os::timestamp(self.since_ms * 1000),
            "reads_fail": kind.impact().fails_reads(),
            "writes_fail": kind.impact().fails_writes(),
            "is_symptom": kind.is_symptom(),
            "summary": kind.summary(),
            "subject": subject,
            "cause": cause,
            "next": self.finding.next_step(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(kind: Kind, cause: &str) -> Finding {
        Finding::new(kind, cause.to_owned())
    }

    fn causes(conditions: Vec<Condition>) -> Vec<String> {
        conditions.into_iter().map(|it| it.finding.cause).collect()
    }

    #[test]
    fn a_reporter_replaces_only_its_own_conditions() {
        let list = Conditions::default();
        list.update_at(Reporter::Cores, vec![finding(Kind::DiskSlow, "slow")], 0);
        list.update_at(Reporter::Coordinator, vec![finding(Kind::Fenced, "fenced")], 0);
        list.update_at(Reporter::Cores, vec![finding(Kind::DiskSlow, "slower")], 9);
        assert_eq!(causes(list.announced()), ["fenced", "slower"]);
        assert_eq!(list.all()[1].set_ms, 0);
        list.update_at(Reporter::Coordinator, Vec::new(), 10);
        assert_eq!(causes(list.all()), ["slower"]);
    }

    #[test]
    fn a_finding_has_no_control_characters() {
        let found = Finding::about(Kind::PeerRejected, "a\n", "é\x1b[2J\u{9b} \"b\"".to_owned());
        assert_eq!(found.subject, r"a\n");
        assert_eq!(found.cause, r#"é\u{1b}[2J\u{9b} "b""#);
    }

    #[test]
    fn a_reporter_takes_over_a_noted_condition() {
        let list = Conditions::default();
        list.note_at(finding(Kind::PeerRejected, "noted"), 0);
        list.update_at(Reporter::Coordinator, vec![finding(Kind::PeerRejected, "reported")], 1);
        list.note_at(finding(Kind::PeerRejected, "noted"), 2);
        assert_eq!(causes(list.all()), ["reported"]);
        list.update_at(Reporter::Coordinator, Vec::new(), 3);
        assert!(list.all().is_empty());
    }

    #[test]
    fn an_election_is_seen_by_probes_but_announced_only_if_it_lasts() {
        let list = Conditions::default();
        list.update_at(Reporter::Coordinator, vec![finding(Kind::NoLeader, "none")], 100);
        list.tick_at(2099);
        assert_eq!((list.all().len(), list.announced().len()), (1, 0));
        list.tick_at(2100);
        let shown = &list.to_json()["conditions"][0];
        assert_eq!((&shown["name"], &shown["writes_fail"]), (&json!("no_leader"), &json!(true)));
    }

    #[test]
    fn noted_conditions_last_while_they_recur_and_are_bounded() {
        let list = Conditions::default();
        let rejected =
            |at: usize| Finding::about(Kind::PeerRejected, at.to_string(), "é".repeat(999));
        (0..100).for_each(|at| list.note_at(rejected(at), 0));
        assert_eq!(list.all().len(), NOTED_SUBJECTS_MAX);
        list.note_at(rejected(3), 5000);
        list.tick_at(NOTED_MS);
        assert_eq!(causes(list.all()), ["é".repeat(CAUSE_BYTES_MAX / 2)]);
        list.tick_at(5000 + NOTED_MS);
        assert!(list.all().is_empty());
    }
}
