use cored_proto::authpb::{Role, User};

use super::*;
use crate::format_version::Downgrade;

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
    vec![
        Record::Write { revision: Revision(200), writes: vec![put(b"a", b"", -5), delete.clone()] },
        Record::Revoke { at: Revision(9), lease: LeaseId(77), writes: vec![delete] },
        Record::Revoke { at: Revision(9), lease: LeaseId(78), writes: vec![] },
        Record::Control {
            stamp: Revision(3),
            control: Control::Grant { lease: LeaseId(i64::MAX), ttl_s: 60 },
        },
        Record::Control {
            stamp: Revision(3),
            control: Control::Remaining(vec![(LeaseId(1), 5), (LeaseId(2), 0)]),
        },
        Record::Control { stamp: Revision(4), control: Control::Compact(Revision(4)) },
        Record::Control {
            stamp: Revision(4),
            control: Control::Alarm { member: u64::MAX, alarm: -7, on: true },
        },
        Record::Control {
            stamp: Revision(4),
            control: Control::Auth(Auth {
                enabled: true,
                revision: 300,
                users: vec![("root".into(), Some(root)), ("gone".into(), None)],
                roles: vec![("r".into(), Some(Role { name: "r".into(), ..Role::default() }))],
            }),
        },
        Record::Control {
            stamp: Revision(4),
            control: Control::Map {
                version: 2,
                ranges: vec![(Bytes::new(), LaneId(0)), (Bytes::from_static(b"m"), LaneId(1))],
            },
        },
        Record::Control {
            stamp: Revision(4),
            control: Control::Member(pb::Member { id: 7, name: "m".into(), ..Default::default() }),
        },
        Record::Control {
            stamp: Revision(4),
            control: Control::Version(ClusterVersion {
                release: Release::default(),
                downgrade: Downgrade::Begun,
            }),
        },
        Record::NoOp { epoch: 4 },
        Record::Epoch {
            epoch: 4,
            resume_revision: Revision(199),
            barriers: vec![(5, 2), (900, 3)],
        },
    ]
}

fn owned(seen: RecordRef<'_>) -> Record {
    match seen {
        RecordRef::Write { revision, writes } => {
            Record::Write { revision, writes: writes.to_vec() }
        }
        RecordRef::Revoke { at, lease, writes } => {
            Record::Revoke { at, lease, writes: writes.to_vec() }
        }
        RecordRef::Other(record) => record,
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
            r#"write at 200: put "a" (0 bytes, lease fffffffffffffffb), delete "gone""#,
            r#"lease revoked at 9: 4d, delete "gone""#,
            "lease revoked at 9: 4e",
            "lease at 3: 7fffffffffffffff for 60 s",
            "remaining times at 3: 1 5 s, 2 all",
            "compaction at 4: below 4",
            "alarm at 4: unknown of member ffffffffffffffff raised",
            r#"auth at 4: enabled, auth revision 300, changed: user "root", user "gone" deleted, role "r""#,
            r#"range map at 4: version 2, from "" lane 0, from "m" lane 1"#,
            r#"member at 4: 7, name "m", URLs []"#,
            "cluster version at 4: 0.3, downgrade begun",
            "no-op: epoch 4",
            "epoch: 4, earlier records above 199 are void",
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
    encode(&mut bytes, &Record::Control { stamp: Revision(4), control }, Release::OWN);
    assert_eq!(read(&bytes), Err(DecodeError::Newer { tag: 14 }));
}
