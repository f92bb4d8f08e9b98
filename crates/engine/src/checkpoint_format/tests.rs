use cored_store::format_version::Release;
use cored_store::mvcc::base::BlockRef;
use cored_store::redo::{self, Auth, Configuration, Control, Record};
use cored_store::types::{LaneId, LeaseId, Revision};

use super::{Manifest, ManifestError, Needs, Snapshot};
use crate::lane::Cut;
use crate::replay::CheckpointState;

fn manifest() -> Manifest {
    let block = |first_key: &[u8]| BlockRef {
        file: 3,
        offset: 4096,
        len: 70_000,
        crc: 0xdead_beef,
        first_key: first_key.into(),
        keys: 10,
        live: 9,
        versions: 12,
        leased: 1,
        bytes: 65_000,
        oldest: Revision(2),
        latest: Revision(40),
        garbage_from: Revision::MAX,
    };
    Manifest {
        number: 7,
        cluster: 1,
        member: 2,
        at: Revision(41),
        compacted: Revision(5),
        cuts: vec![Cut { index: 9, term: 2 }, Cut { index: 0, term: 0 }],
        control: b"records".to_vec(),
        blocks: vec![block(b""), block(b"m")],
    }
}

#[test]
fn a_manifest_round_trips() {
    let manifest = manifest();
    assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    let empty = Manifest::default();
    assert_eq!(Manifest::decode(&empty.encode()), Ok(empty));
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let bytes = manifest().encode();
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Manifest::decode(&flipped).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(Manifest::decode(&bytes[..len]).is_err(), "{len} bytes");
    }
    let longer = [&bytes[..], b"x"].concat();
    assert!(Manifest::decode(&longer).is_err());
}

#[test]
fn a_newer_format_is_reported_with_its_version() {
    let mut bytes = manifest().encode();
    bytes[12] = 9;
    let crc = crc32c::crc32c(&bytes[12..]);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(Manifest::decode(&bytes), Err(ManifestError::Newer { found: 9 }));
    assert_eq!(Manifest::decode(b"something else"), Err(ManifestError::Foreign));
}

#[test]
fn a_backup_header_locates_its_blocks() {
    let snapshot = Snapshot::of(&manifest());
    let head = snapshot.head();
    assert_eq!(Snapshot::decode(&head), Ok(snapshot.clone()));
    let (first, second) = (&snapshot.manifest.blocks[0], &snapshot.manifest.blocks[1]);
    assert_eq!((first.file, first.offset), (0, head.len() as u64));
    assert_eq!(second.offset, (first.offset + 70_000).next_multiple_of(4096));
    assert_eq!(snapshot.bytes, (second.offset + 70_000).next_multiple_of(4096));

    let end = head.iter().rposition(|byte| *byte != 0).expect("not all zero") + 1;
    for bit in 0..end * 8 {
        let mut flipped = head.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Snapshot::decode(&flipped).is_err(), "bit {bit}");
    }
    for len in 0..end {
        assert!(Snapshot::decode(&head[..len]).is_err(), "{len} bytes");
    }
}

fn with(at: i64, cuts: [u64; 3]) -> Manifest {
    let cuts = cuts.map(|index| Cut { index, term: 2 }).to_vec();
    Manifest { at: Revision(at), cuts, ..Manifest::default() }
}

#[test]
fn two_members_that_are_each_ahead_of_the_other_can_continue() {
    let sends = |manifest: &Manifest, needs| manifest.has(&needs, Revision::MAX);
    // Each has discarded entries that the other is missing, in different lanes.
    let (older, newer) = (with(7, [4, 9, 2]), with(8, [4, 5, 6]));
    assert!(sends(&older, newer.needs().with(LaneId(1), 8)), "its cuts are enough");
    assert_eq!(Manifest::join(Some(&newer), older.clone()), (with(8, [4, 9, 6]), false));
    assert!(sends(&newer, older.needs().with(LaneId(2), 5)));
    assert_eq!(Manifest::join(Some(&older), newer.clone()), (with(8, [4, 9, 6]), true));

    assert!(!sends(&older, newer.needs().with(LaneId(1), 10)), "it does not have that entry");
    assert!(!sends(&older, newer.needs()), "keys are needed, not only cuts");
    // Control records take no revision, so `newer` can lack some that `ahead` has in lane 0.
    let ahead = with(7, [5, 0, 0]);
    assert!(!sends(&newer, ahead.needs().with(LaneId(2), 5)), "a new one has them");
    assert!(!sends(&ahead, newer.needs().with(LaneId(0), 5)), "a new one has the keys");
    // The member that is ahead in lane 0 was elected, and cannot commit without the other one.
    assert!(ahead.has(&newer.needs().with(LaneId(0), 5), Revision(7)));
    let repair = Needs { cuts: vec![4, 0, 0], ..newer.needs() };
    assert!(!ahead.has(&repair, Revision(7)), "a repair needs the keys");
    assert_eq!(Manifest::join(Some(&newer), ahead), (with(8, [5, 5, 6]), false));
    assert_eq!(Manifest::join(None, newer.clone()), (newer, true));
}

#[test]
fn joining_never_rolls_back_users_members_epochs_or_compactions() {
    // The array holds epoch, membership version, auth revision and compaction revision.
    let state = |manifest: Manifest, [epoch, version, revision, compacted]: [u64; 4], lease| {
        let control = |control| Record::Control { stamp: manifest.at, control };
        let records = [
            Record::Epoch { epoch, resume_revision: Revision(1), barriers: vec![(1, 1); 3] },
            Record::Members(Configuration { version, ..Configuration::single(1) }),
            control(Control::Compact(Revision(compacted as i64))),
            control(Control::Grant { lease: LeaseId(lease), ttl_s: 60 }),
            control(Control::Auth(Auth { revision, ..Auth::default() })),
        ];
        let mut control = Vec::new();
        records.iter().for_each(|record| redo::encode(&mut control, record, Release::OLDEST));
        Manifest { control, ..manifest }
    };
    let joined = |own, theirs| CheckpointState::of(&Manifest::join(Some(&own), theirs).0);
    for part in 0..4 {
        let (mut one, mut other) = ([3; 4], [4; 4]);
        (one[part], other[part]) = (4, 3);
        for (own_at, their_at) in [(8, 5), (8, 8), (5, 8)] {
            let own = state(with(own_at, [7, 0, 0]), one, 1);
            let theirs = state(with(their_at, [9, 0, 0]), other, 2);
            let latest = CheckpointState::of(&state(with(8, [9, 0, 0]), [4; 4], 2));
            assert_eq!(joined(own.clone(), theirs.clone()), latest);
            assert_eq!(joined(theirs, own), latest);
        }
    }
    // On a standby, however, the auth revision may decrease.
    let mut own = state(with(5, [7, 0, 0]), [4; 4], 1);
    let control = Control::Alarm { member: 0, alarm: redo::FOLLOWS, on: true };
    redo::encode(&mut own.control, &Record::Control { stamp: own.at, control }, Release::OLDEST);
    let theirs = state(with(8, [9, 0, 0]), [4, 4, 3, 4], 2);
    assert_eq!(joined(own, theirs.clone()), CheckpointState::of(&theirs));
}
