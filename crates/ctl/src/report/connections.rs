//! Turns the conditions about failed connections between members into one finding for each cause.
//!
//! Suppose that three members have certificates that lack their source addresses. Each member then
//! reports that the others reject its certificate, that it rejects each of theirs, and that it has no
//! leader. Those twelve conditions have three subjects, the certificates, and one remedy. The finding
//! describes each subject once, and then gives the remedy.

use std::collections::{BTreeMap, BTreeSet};

use cored_conditions::Kind;
use serde_json::Value;

/// A condition that is about a failed connection, and does not point to the network.
#[derive(Clone)]
pub struct ConnectionFailure {
    /// `PeerRejected`, `MemberUnreachable`, or the `NoLeader` that comes with one of them.
    kind: Kind,
    subject: String,
    cause: String,
    next: String,
}

impl ConnectionFailure {
    /// Returns `None` for any other condition.
    pub fn from_json(it: &Value) -> Option<ConnectionFailure> {
        let kinds = [Kind::PeerRejected, Kind::MemberUnreachable, Kind::NoLeader];
        let kind = kinds.into_iter().find(|kind| it["name"] == kind.name())?;
        let text = |name: &str| it[name].as_str().unwrap_or_default().to_owned();
        let failure = ConnectionFailure {
            kind,
            subject: text("subject"),
            cause: text("cause"),
            next: text("next"),
        };
        if kind == Kind::PeerRejected || failure.has_advice() { Some(failure) } else { None }
    }

    /// Whether the member knows enough of the cause to give another next step than the usual one.
    fn has_advice(&self) -> bool {
        self.next != self.kind.next_step()
    }

    /// Whether its subject is `subject`, or a part of it, which follows a colon. For example, the member
    /// that dials knows which host a certificate lacks. The other one knows only the certificate.
    fn is_about(&self, subject: &str) -> bool {
        let rest = self.subject.strip_prefix(subject);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(": "))
    }

    /// Whether it explains why a member does not hear the one with this hexadecimal ID.
    pub fn explains_silence_of(&self, id: &str) -> bool {
        self.kind == Kind::PeerRejected || self.subject == format!("{id:0>16}")
    }
}

#[derive(Default)]
pub struct Findings {
    /// The causes of `PeerRejected`.
    pub rejections: Vec<String>,
    /// The others, which may only mean that a member is down.
    pub others: Vec<String>,
}

/// The conditions that have one next step.
#[derive(Default)]
struct Group<'a> {
    /// By subject.
    causes: BTreeMap<&'a str, &'a str>,
    reporters: BTreeSet<&'a str>,
}

/// Merges `failures`, each of which comes with the name of the member that reports it.
pub fn merge(failures: &[(&str, &ConnectionFailure)]) -> Findings {
    let mut groups = BTreeMap::<(Kind, &str), Group<'_>>::new();
    let mut leaderless = BTreeSet::new();
    for &(member, failure) in failures {
        if failure.kind == Kind::NoLeader {
            leaderless.insert(member);
            continue;
        }
        // The other side of the connection may know more.
        let mut reports = failures.iter().map(|(_, it)| *it);
        let failure = if failure.has_advice() {
            failure
        } else {
            reports.find(|it| it.is_about(&failure.subject) && it.has_advice()).unwrap_or(failure)
        };
        let group = groups.entry((failure.kind, &failure.next)).or_default();
        group.reporters.insert(member);
        // The longest cause names the most peers, or has the most details.
        let cause = group.causes.entry(&failure.subject).or_default();
        if failure.cause.len() > cause.len() {
            *cause = &failure.cause;
        }
    }
    let mut findings = Findings::default();
    for ((kind, next), Group { causes, reporters }) in groups {
        let mut causes: Vec<&str> = causes.into_values().collect();
        causes.sort_unstable();
        let mut line = format!("{}.", causes.join(". "));
        // The first finding also says who has no leader.
        let leaderless = std::mem::take(&mut leaderless);
        if reporters.len() > 1 && reporters != leaderless {
            line += &format!(" This affects {}.", join(&reporters));
        }
        if !leaderless.is_empty() {
            line += &format!(" {}", without_leader(&leaderless));
        }
        line += &format!(" {next}");
        if kind == Kind::PeerRejected {
            findings.rejections.push(line);
        } else {
            findings.others.push(line);
        }
    }
    // The condition that explains it may still be in its grace period.
    if !leaderless.is_empty() {
        findings.others.push(without_leader(&leaderless));
    }
    findings
}

fn without_leader(names: &BTreeSet<&str>) -> String {
    let verb = if names.len() == 1 { "has" } else { "have" };
    format!("{} {verb} no leader.", join(names))
}

fn join(names: &BTreeSet<&str>) -> String {
    Vec::from_iter(names.iter().copied()).join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn failure(kind: Kind, subject: &str, cause: &str, next: &str) -> Option<ConnectionFailure> {
        let it = json!({ "name": kind.name(), "subject": subject, "cause": cause, "next": next });
        ConnectionFailure::from_json(&it)
    }

    #[test]
    fn each_subject_is_described_once_and_each_remedy_is_one_finding() {
        let usual = Kind::PeerRejected.next_step();
        let all = [
            ("a", failure(Kind::PeerRejected, "A", "a long cause of A without advice", usual)),
            ("b", failure(Kind::PeerRejected, "A", "A is old", "Renew.")),
            ("c", failure(Kind::PeerRejected, "A", "A is very old", "Renew.")),
            ("c", failure(Kind::PeerRejected, "B", "B is old", "Renew.")),
            ("c", failure(Kind::PeerRejected, "C", "C is foreign", "Trust.")),
            ("a", failure(Kind::NoLeader, "", "none", "See the others.")),
        ];
        let all = all.each_ref().map(|(member, it)| (*member, it.as_ref().expect("a failure")));
        let found = merge(&all);
        let expected = [
            "A is very old. B is old. This affects a, b, c. a has no leader. Renew.",
            "C is foreign. Trust.",
        ];
        assert_eq!(found.rejections, expected);
        assert!(found.others.is_empty());
        assert_eq!(merge(&all[5..]).others, ["a has no leader."]);
    }

    #[test]
    fn all_hosts_that_a_shared_certificate_lacks_are_named() {
        let usual = Kind::PeerRejected.next_step();
        let all = [
            ("a", failure(Kind::PeerRejected, "C: b", "C lacks b", "Add it.")),
            ("a", failure(Kind::PeerRejected, "C: c", "C lacks c", "Add it.")),
            ("b", failure(Kind::PeerRejected, "C: c", "C lacks c", "Add it.")),
            ("c", failure(Kind::PeerRejected, "C", "C is rejected for some reason", usual)),
        ];
        let all = all.each_ref().map(|(member, it)| (*member, it.as_ref().expect("a failure")));
        assert_eq!(merge(&all).rejections, ["C lacks b. C lacks c. This affects a, b, c. Add it."]);
    }

    #[test]
    fn a_connection_that_was_accepted_explains_only_the_silence_of_that_member() {
        let unreachable = |next| failure(Kind::MemberUnreachable, "00000000000000ab", "", next);
        assert!(unreachable(Kind::MemberUnreachable.next_step()).is_none());
        let closed = unreachable("Read its log.").expect("a failure");
        assert!(closed.explains_silence_of("ab") && !closed.explains_silence_of("cd"));
    }
}
