//! Corruption checks across members, modeled on etcd's `server/etcdserver/corrupt.go` and using its
//! log messages.
//!
//! ```text
//! on startup     a member compares itself with the others     on mismatch, it exits
//! periodically   the leader compares the others with itself   raises CORRUPT for the other member
//! by default     the leader compares all members, within 1%   raises CORRUPT for the minority, or
//!                of their time                                for member 0 if there is no majority
//! ```
//!
//! etcd runs the last check only after a compaction, and never in a cluster that does not compact.
//!
//! Members are compared by their digest, a hash of all versions up to a revision. It is not that of
//! HashKV, a CRC that cannot tell apart values that end in their own CRC. The hash is computed a
//! little per turn, so it does not delay client requests. Two digests are only comparable if both
//! members have compacted to the same revision; otherwise the comparison is left to the next round.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cored_api::request_queue::RequestQueue;
use cored_api::services::alarm::{self, AlarmAction};
use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_engine::request::{self, Error, HashReply, Reply, StatusReply};
use cored_net::runtime;
use cored_proto::etcdserverpb::AlarmType;
use cored_store::auth::Permit;
use cored_store::txn::TxnError;

use crate::cluster::peers;
use crate::failure::Failure;
use crate::shared::Shared;

/// Per-peer timeout of the checks after startup. Hashing a large store is slow.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

/// The pause after a default check is at least this multiple of the time that the slowest member has
/// taken. Each member thus spends at most 1% of its time on the checks, whatever the size of the store.
const PAUSE_FACTOR: u32 = 100;

/// In a default check, a peer may take this multiple of the leader's time, if that exceeds
/// [`CHECK_TIMEOUT`].
const PEER_TIMEOUT_FACTOR: u32 = 10;

/// A peer is down if it takes this long for a request that reads no data.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// If compactions interrupt this many default checks in a row, the leader has a condition.
const INTERRUPTIONS_MAX: u32 = 3;

/// The member ID in the alarm when it is unknown which member is corrupt.
const UNKNOWN: u64 = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Digest {
    hash: u32,
    revision: i64,
    compact_revision: i64,
    /// The member's current revision when it responded.
    current: i64,
}

/// A peer's response to a request for its digest.
struct PeerDigest {
    member: u64,
    digest: Result<Digest, Error>,
    /// How long the peer has hashed.
    took: Duration,
}

/// What the leader remembers from one default check to the next.
#[derive(Default)]
struct DefaultCheck {
    /// The last revision and compaction revision at which all members matched.
    matched: Option<(i64, i64)>,
    /// How long the slowest member has hashed in the last check.
    longest: Duration,
    /// How many checks in a row a compaction has interrupted.
    interruptions: u32,
}

/// The initial corruption check, which runs before clients are accepted. Fails with
/// [`Failure::Inconsistent`] if a peer's hash differs.
pub(crate) async fn at_start(queue: &RequestQueue, shared: &Shared) -> Result<(), Failure> {
    let member = shared.identity.member;
    let local = id(member);
    // Shorter than for later checks, because clients are waiting.
    let per_peer = Duration::from_millis(peers::timeouts(&shared.config).request_ms);
    let timeout = format!("{}s", per_peer.as_secs());
    tracing::info!("local-member-id" = local, timeout, "starting initial corruption check");
    let own = match digest(queue, 0).await {
        Ok(own) => own,
        // Hashing fails on a lost value. Start anyway: the running member repairs it.
        Err(error) => {
            tracing::warn!("local-member-id" = local, %error, "failed to fetch hash");
            return Ok(());
        }
    };
    let mut differs = false;
    let others = peer_digests(queue, member, own.revision, per_peer).await;
    let Ok(others) = others.inspect_err(|error| tracing::warn!(%error, "failed to fetch hash"))
    else {
        return Ok(());
    };
    for PeerDigest { member: other, digest, .. } in others {
        let Some(theirs) = digest.ok().filter(|theirs| theirs.hash != own.hash) else { continue };
        let is_comparable = theirs.compact_revision == own.compact_revision;
        differs |= is_comparable;
        let what = if is_comparable { "hash" } else { "compact revision" };
        tracing::warn!(
            "local-member-id" = local,
            "local-member-revision" = own.revision,
            "local-member-compact-revision" = own.compact_revision,
            "local-member-hash" = own.hash,
            "remote-peer-id" = id(other),
            "remote-peer-revision" = theirs.current,
            "remote-peer-compact-revision" = theirs.compact_revision,
            "remote-peer-hash" = theirs.hash,
            "found different {what} values from remote peer"
        );
    }
    if differs {
        return Err(Failure::Inconsistent { member });
    }
    tracing::info!("local-member-id" = local, "initial corruption checking passed; no corruption");
    Ok(())
}

/// Starts the periodic checks that are enabled.
pub(crate) fn start(queue: &Rc<RequestQueue>, shared: &Arc<Shared>) {
    if let Some(interval) = shared.config.corrupt_check_time {
        let queue = Rc::clone(queue);
        let shared = Arc::clone(shared);
        let local = id(shared.identity.member);
        tracing::info!("local-member-id" = local, ?interval, "enabled corruption checking");
        runtime::spawn(async move {
            while wait(&shared, interval).await {
                if leads(&shared)
                    && let Err(error) = compare(&queue, &shared).await
                {
                    tracing::warn!(%error, "failed to check hash KV");
                }
            }
        });
    }
    if let Some(interval) = shared.config.compact_hash_check_time {
        let queue = Rc::clone(queue);
        let shared = Arc::clone(shared);
        runtime::spawn(async move {
            let mut check = DefaultCheck::default();
            while wait(&shared, interval.max(check.longest * PAUSE_FACTOR)).await {
                check.run(&queue, &shared).await;
            }
        });
    }
}

/// Sleeps for `interval`. Returns false if the member is shutting down.
async fn wait(shared: &Shared, interval: Duration) -> bool {
    runtime::sleep(interval).await;
    !shared.shutdown.is_requested()
}

fn leads(shared: &Shared) -> bool {
    shared.order.leader().id() == Some(shared.identity.member)
}

/// On the leader: compares the other members with this one, at the current revision.
async fn compare(queue: &RequestQueue, shared: &Shared) -> Result<(), Error> {
    let member = shared.identity.member;
    let own = digest(queue, 0).await?;
    let others = peer_digests(queue, member, own.revision, CHECK_TIMEOUT).await?;
    // Confirm that this member is still the leader, so no other member can be ahead of it.
    queue.call(Permit::MEMBER, request::ReadIndex).await?;
    let now = compacted(queue).await?;
    if !leads(shared) {
        // A new leader served the read, and this member may not know the latest compaction yet.
        return Ok(());
    }
    let mut accused = None;
    for PeerDigest { member: other, digest, .. } in &others {
        let Ok(theirs) = digest else { continue };
        let Some(text) = contradiction(&own, &now, theirs) else { continue };
        tracing::warn!(
            "leader-revision" = now.current,
            "leader-compact-revision" = now.compact_revision,
            "leader-hash" = own.hash,
            "follower-revision" = theirs.current,
            "follower-compact-revision" = theirs.compact_revision,
            "follower-hash" = theirs.hash,
            "follower-peer-id" = id(*other),
            "{text}"
        );
        accused = accused.or(Some(*other));
    }
    let count = others.iter().filter(|other| other.digest.is_ok()).count();
    tracing::info!("number-of-peers-checked" = count, "finished peer corruption check");
    // As in etcd, one member at a time.
    match accused {
        Some(member) => {
            alarm::change(queue, member, AlarmType::Corrupt, AlarmAction::Activate).await
        }
        None => Ok(()),
    }
}

/// Returns how a follower's digest contradicts the leader's, if it does. `own` is the leader's
/// digest at the same revision; `now` holds the leader's revisions after the follower responded.
fn contradiction(own: &Digest, now: &Digest, theirs: &Digest) -> Option<&'static str> {
    if theirs.current > now.current {
        Some("revision from follower must be less than or equal to leader's")
    } else if theirs.compact_revision > now.compact_revision {
        Some("compact revision from follower must be less than or equal to leader's")
    } else if theirs.compact_revision == own.compact_revision && theirs.hash != own.hash {
        Some("same compact revision then hashes must match")
    } else {
        None
    }
}

impl DefaultCheck {
    /// Compares the members if this one leads, and updates the condition.
    async fn run(&mut self, queue: &RequestQueue, shared: &Shared) {
        self.longest = Duration::ZERO;
        let mut result = Ok(());
        if leads(shared) {
            result = self.compare(queue, shared.identity.member).await;
        }
        let is_interrupted = result.as_ref().is_err_and(is_compacted);
        of_member().update(Reporter::HashChecks, self.count_interruption(is_interrupted));
        if let Err(error) = result
            && !is_interrupted
        {
            tracing::warn!(%error, "failed to check hash KV");
        }
    }

    /// Compares all members at the current revision. It does so even if nothing was written since the
    /// last check, because a member may have restarted with other data. Fails with
    /// [`TxnError::Compacted`] if a compaction has kept a member from being compared.
    async fn compare(&mut self, queue: &RequestQueue, member: u64) -> Result<(), Error> {
        if status(queue).await?.members.len() == 1 {
            return Ok(());
        }
        // A digest of "the current revision" would start over after each compaction, without end.
        let revision = compacted(queue).await?.current;
        let began = Instant::now();
        let own = digest(queue, revision).await;
        self.longest = began.elapsed();
        let own = own?;
        let timeout = CHECK_TIMEOUT.max(self.longest * PEER_TIMEOUT_FACTOR);
        let others = peer_digests(queue, member, revision, timeout).await?;
        let mut digests = vec![(member, own.hash)];
        let mut is_interrupted = false;
        for PeerDigest { member: other, digest, took } in &others {
            self.longest = self.longest.max(*took);
            let reason = match digest {
                Ok(theirs) if theirs.compact_revision == own.compact_revision => {
                    digests.push((*other, theirs.hash));
                    continue;
                }
                Err(error) if !is_compacted(error) => "no response",
                _ => {
                    is_interrupted = true;
                    "the peer's CompactRevision doesn't match leader's CompactRevision"
                }
            };
            let peer = id(*other);
            tracing::warn!(
                "leader-id" = id(member),
                "peer-id" = peer,
                reason,
                "Skipped peer's hash"
            );
        }
        match judge(&digests, others.len() + 1) {
            Verdict::Equal if digests.len() > others.len() => self.note_match(&own, others.len()),
            Verdict::Equal => {}
            Verdict::Mismatch(members) => accuse(queue, member, &own, members).await?,
        }
        if is_interrupted { Err(TxnError::Compacted.into()) } else { Ok(()) }
    }

    /// Logs that all members match, unless the last such line was about the same data.
    fn note_match(&mut self, own: &Digest, peers: usize) {
        let matched = Some((own.revision, own.compact_revision));
        if std::mem::replace(&mut self.matched, matched) != matched {
            tracing::info!(
                "number-of-peers-checked" = peers,
                revision = own.revision,
                "successfully checked hash on whole cluster"
            );
        }
    }

    /// Records how a check has ended. Returns the condition, if the members are not being compared.
    fn count_interruption(&mut self, is_interrupted: bool) -> Option<Finding> {
        self.interruptions = if is_interrupted { self.interruptions + 1 } else { 0 };
        if self.interruptions < INTERRUPTIONS_MAX {
            return None;
        }
        let cause = format!(
            "compactions have interrupted the last {} attempts of {} to compare the members' hashes",
            self.interruptions,
            of_member().member()
        );
        Some(Finding::new(Kind::HashCheckSkipped, cause))
    }
}

fn is_compacted(error: &Error) -> bool {
    matches!(error, Error::Rejected(TxnError::Compacted))
}

/// Raises `CORRUPT` for `members`. `own` is the digest of the `leader`.
async fn accuse(
    queue: &RequestQueue,
    leader: u64,
    own: &Digest,
    members: Vec<u64>,
) -> Result<(), Error> {
    for accused in members {
        tracing::warn!(
            "leader-id" = id(leader),
            "leader-revision" = own.revision,
            "leader-hash" = own.hash,
            "peer-ids" = id(accused),
            "quorum-exist" = accused != UNKNOWN,
            "Detected compaction hash mismatch"
        );
        alarm::change(queue, accused, AlarmType::Corrupt, AlarmAction::Activate).await?;
    }
    Ok(())
}

#[derive(PartialEq, Eq, Debug)]
enum Verdict {
    Equal,
    /// These members disagree with the majority. Contains only [`UNKNOWN`] if there is no majority.
    Mismatch(Vec<u64>),
}

/// Compares the hashes of a cluster of `count` members, some of which may not have responded.
fn judge(digests: &[(u64, u32)], count: usize) -> Verdict {
    let mut by_hash: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for (member, hash) in digests {
        by_hash.entry(*hash).or_default().push(*member);
    }
    if by_hash.len() <= 1 {
        return Verdict::Equal;
    }
    let majority = by_hash.iter().find(|(_, members)| members.len() > count / 2);
    let Some((&majority, _)) = majority else { return Verdict::Mismatch(vec![UNKNOWN]) };
    by_hash.remove(&majority);
    Verdict::Mismatch(by_hash.into_values().flatten().collect())
}

/// Hashes this member's store at `revision`, or at the current revision if it is 0.
async fn digest(queue: &RequestQueue, revision: i64) -> Result<Digest, Error> {
    queue.call(Permit::MEMBER, request::HashContent { revision }).await.map(read)
}

/// Returns the current and compaction revisions. Hashing at revision -1 reads no data.
async fn compacted(queue: &RequestQueue) -> Result<Digest, Error> {
    digest(queue, -1).await
}

/// Requests each peer's digest at `revision`, one at a time so that they are not all busy together.
async fn peer_digests(
    queue: &RequestQueue,
    local: u64,
    revision: i64,
    within: Duration,
) -> Result<Vec<PeerDigest>, Error> {
    let call = |member, revision, within: Duration| {
        let within_ms = u64::try_from(within.as_millis()).expect("the timeout fits in u64");
        queue.call(Permit::MEMBER, request::PeerHash { member, revision, within_ms })
    };
    let mut responses = Vec::new();
    let members = status(queue).await?.members;
    for member in members.iter().map(|member| member.id).filter(|id| *id != local) {
        // A member that is down must neither delay the check for long, nor count as slow.
        let mut reply = call(member, -1, within.min(PROBE_TIMEOUT)).await;
        let began = Instant::now();
        if reply.is_ok() {
            reply = call(member, revision, within).await;
        }
        if let Err(error) = &reply {
            tracing::warn!(
                "local-member-id" = id(local),
                "requested-revision" = revision,
                "remote-peer-id" = id(member),
                %error,
                "failed hash kv request"
            );
        }
        responses.push(PeerDigest { member, digest: reply.map(read), took: began.elapsed() });
    }
    Ok(responses)
}

async fn status(queue: &RequestQueue) -> Result<StatusReply, Error> {
    Ok(queue.call(Permit::MEMBER, request::Status).await?.body)
}

fn read(reply: Reply<HashReply>) -> Digest {
    let HashReply { hash, compact_revision, hash_revision } = reply.body;
    Digest { hash, revision: hash_revision, compact_revision, current: reply.revision.0 }
}

/// Formats a member ID as etcd does.
fn id(member: u64) -> String {
    format!("{member:x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_is_blamed_only_if_there_is_a_majority() {
        let accused = |members: &[u64]| Verdict::Mismatch(members.to_vec());
        for (digests, count, verdict) in [
            (&[(1, 7), (2, 7), (3, 7)][..], 3, Verdict::Equal),
            (&[(1, 7)], 3, Verdict::Equal),
            (&[(1, 7), (2, 8), (3, 7)], 3, accused(&[2])),
            (&[(1, 7), (2, 8), (3, 8)], 3, accused(&[1])),
            (&[(1, 7), (2, 8), (3, 9)], 3, accused(&[UNKNOWN])),
            (&[(1, 7), (2, 8)], 2, accused(&[UNKNOWN])),
            (&[(1, 7), (2, 8)], 3, accused(&[UNKNOWN])),
            (&[(1, 6), (2, 8), (3, 8), (4, 8), (5, 9)], 5, accused(&[1, 5])),
        ] {
            assert_eq!(judge(digests, count), verdict, "{digests:?}");
        }
    }

    #[test]
    fn only_repeated_interruptions_are_a_condition() {
        let mut check = DefaultCheck::default();
        let interrupted = [true, true, false, true, true, true, true, false];
        let has_condition = interrupted.map(|it| check.count_interruption(it).is_some());
        assert_eq!(has_condition, [false, false, false, false, false, true, true, false]);
    }

    #[test]
    fn a_follower_is_blamed_only_for_impossible_digests() {
        let own = Digest { hash: 7, revision: 10, compact_revision: 4, current: 10 };
        // Writes and a compaction have happened since.
        let now = Digest { hash: 0, revision: -1, compact_revision: 6, current: 12 };
        let found = |theirs: Digest| contradiction(&own, &now, &theirs).map(|text| &text[..16]);
        assert_eq!(found(own), None);
        assert_eq!(found(Digest { current: 12, ..own }), None);
        assert_eq!(found(Digest { hash: 8, ..own }), Some("same compact rev"));
        let compacted = Digest { hash: 8, compact_revision: 6, ..own };
        assert_eq!(found(compacted), None, "the digests have different histories");
        assert_eq!(found(Digest { compact_revision: 7, ..own }), Some("compact revision"));
        assert_eq!(found(Digest { current: 13, ..own }), Some("revision from fo"));
    }
}
