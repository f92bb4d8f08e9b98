use cored_proto::authpb::{Role, User};

use super::*;
use crate::format_version::ClusterVersion;
use crate::format_version::Downgrade;
use crate::standby::{Progress, SourceRecord, StandbyChange};
use crate::types::{KeyRange, LaneId};

fn samples() -> Vec<Record> {
    let put = |key: &'static [u8], value: &'static [u8], lease| Write {
        key: Bytes::from_static(key),
        change: Change::Put {
            value: Bytes::from_static(value),
            create: Revision(2),
            version: 300,
            lease: LeaseId(lease),
        },
    };
    let delete = Write { key: Bytes::from_static(b"gone"), change: Change::Delete };
    let root = User { name: "root".into(), password: "secret".into(), ..User::default() };
    let at = Position { revision: Revision(4), others: 300 };
    let ranges = vec![(Bytes::new(), LaneId(0)), (Bytes::from_static(b"m"), LaneId(1))];
    let controls = [
        Control::Grant { lease: LeaseId(i64::MAX), ttl_s: 60 },
        Control::Remaining(vec![(LeaseId(1), 5), (LeaseId(2), 0)]),
        Control::Revoke(vec![LeaseId(78), LeaseId(79)]),
        Control::Compact(Revision(4)),
        Control::Alarm { member: u64::MAX, alarm: -7, on: true },
        Control::Auth(Auth {
            enabled: true,
            revision: 300,
            users: vec![("root".into(), Some(root)), ("gone".into(), None)],
            roles: vec![("r".into(), Some(Role { name: "r".into(), ..Role::default() }))],
        }),
        Control::Map { version: 2, ranges },
        Control::Move { range: KeyRange::from_request(b"a", b"m"), to: LaneId(1) },
        Control::Member(pb::Member { id: 7, name: "m".into(), ..Default::default() }),
        Control::Version(ClusterVersion { downgrade: Downgrade::Begun, ..Default::default() }),
        Control::Quota(-1),
        Control::Archiver(Some(ArchiverReport { received_ms: 1 << 40, behind_s: 7 })),
        Control::Archiver(None),
        Control::NoOp,
        Control::Epoch(Epoch { number: 4, resume: at.before_control(), barriers: vec![5, 900] }),
        Control::Standby(StandbyChange::Start),
        Control::Standby(source(Progress::Failing("no quorum".into()))),
        Control::Standby(StandbyChange::Promote),
        Control::Source(SourceRecord { fences: vec![1, u64::MAX], ..Default::default() }.into()),
    ];
    let writes = [
        Record::Write {
            at: Revision(200).into(),
            ends: None,
            writes: vec![put(b"a", b"", -5), delete.clone()],
        },
        Record::Write { at, ends: Some(LeaseId(77)), writes: vec![delete] },
    ];
    writes.into_iter().chain(controls.map(|control| Record::Control { at, control })).collect()
}

fn source(progress: Progress) -> StandbyChange {
    let peer_ur_ls = vec!["http://a:1".to_owned(), "http://b:1".to_owned()];
    let members = vec![pb::Member { peer_ur_ls, ..Default::default() }, pb::Member::default()];
    StandbyChange::Report { cluster_id: 0xab, caught_up_ms: 7, progress, members }
}

fn owned(seen: RecordRef<'_>) -> Record {
    match seen {
        RecordRef::Write { at, ends, writes } => {
            Record::Write { at, ends, writes: writes.to_vec() }
        }
        RecordRef::Other(record) => record,
    }
}

#[test]
fn old_records_still_show_whether_a_cluster_follows_a_source() {
    let alarm = |on| Control::Alarm { member: 0, alarm: -2_147_483_647, on };
    let source = pb::Member { name: "ab 7 replicating ".into(), ..Default::default() };
    for (old, control) in [
        (alarm(true), Control::Standby(StandbyChange::Start)),
        (Control::Member(source), Control::NoOp),
        (alarm(false), Control::Standby(StandbyChange::Promote)),
    ] {
        let mut bytes = Vec::new();
        encode_control(&mut bytes, Position::START, &old, Release::OLDEST);
        let expected = [Record::Control { at: Position::START, control }];
        assert_eq!(records_in(&bytes).map(owned).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn records_round_trip() {
    let records = samples();
    let mut bytes = Vec::new();
    records.iter().for_each(|record| encode(&mut bytes, record, Release::OWN));
    let mut reader = Reader::new(&bytes);
    for record in records {
        let seen = reader.record().expect("well-formed").expect("not the end");
        assert_eq!(owned(seen), record);
    }
    assert_eq!(reader.record(), Ok(None));
}

#[test]
fn a_truncated_record_is_an_error_not_a_panic() {
    for record in samples() {
        let mut bytes = Vec::new();
        encode(&mut bytes, &record, Release::OWN);
        for len in 1..bytes.len() {
            let read = Reader::new(&bytes[..len]).record();
            assert!(read.is_err(), "{record:?} truncated to {len}");
        }
    }
}

#[test]
fn records_display_as_one_line_without_values_or_passwords() {
    let mut bytes = Vec::new();
    samples().iter().for_each(|record| encode(&mut bytes, record, Release::OWN));
    let mut reader = Reader::new(&bytes);
    let records = std::iter::from_fn(|| reader.record().expect("well-formed"));
    let lines: Vec<String> = records.map(|record| record.to_string()).collect();
    assert_eq!(
        lines,
        [
            r#"write at 200+0: put "a" (0 bytes, lease fffffffffffffffb), delete "gone""#,
            r#"write at 4+300: revoke lease 4d, delete "gone""#,
            "lease at 4+300: 7fffffffffffffff for 60 s",
            "remaining times at 4+300: 1 5 s, 2 all",
            "leases revoked at 4+300: 4e, 4f",
            "compaction at 4+300: below 4",
            "alarm at 4+300: unknown of member ffffffffffffffff raised",
            r#"auth at 4+300: enabled, auth revision 300, changed: user "root", user "gone" deleted, role "r""#,
            r#"range map at 4+300: version 2, from "" lane 0, from "m" lane 1"#,
            r#"range move at 4+300: from "a" below "m" to lane 1"#,
            r#"member at 4+300: 7, name "m", URLs []"#,
            "cluster version at 4+300: 0.3, downgrade begun",
            "quota at 4+300: -1 bytes",
            "archiver at 4+300: 7 s behind",
            "archiver at 4+300: given up",
            "no-op at 4+300",
            "epoch at 4+300: 4",
            "standby at 4+300: started",
            "standby at 4+300: report",
            "standby at 4+300: promoted",
            "source at 4+300: 0, caught up at 0 ms, Replicating, fences [1, ffffffffffffffff]",
        ]
    );
}

#[test]
fn a_record_from_a_newer_release_is_reported_as_such() {
    let newer = Release::OWN.latest(RECORDS) + 1;
    let read = |bytes: &[u8]| Reader::new(bytes).record().map(|_| ());
    assert_eq!(read(&[newer, 1, 1]), Err(DecodeError::Newer { tag: newer }));
    let release = Release::from_number(Release::OWN.number() + 1);
    let control = Control::Version(ClusterVersion { release, ..ClusterVersion::default() });
    let mut bytes = Vec::new();
    encode(&mut bytes, &Record::Control { at: Position::START, control }, Release::OWN);
    assert_eq!(read(&bytes), Err(DecodeError::Newer { tag: 14 }));
}
