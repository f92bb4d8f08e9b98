use super::*;
use crate::backup::bbolt::tests::file_of;

fn of_etcd() -> &'static [u8] {
    let bytes = include_bytes!("../fixtures/etcd-3.7.snap");
    &bytes[..bytes.len() - 32]
}

fn copied(snapshot: &Snapshot<'_>) -> Vec<u8> {
    let encoded = || versions(snapshot).into_iter().map(EncodedVersion::new).map(Ok);
    file_of(|file| write(file, &(&snapshot.backup).into(), encoded()))
}

fn versions<'a>(snapshot: &Snapshot<'a>) -> Vec<VersionRef<'a>> {
    snapshot.versions().collect::<Result<_, _>>().expect("valid")
}

/// Computes HashKV at the backup's revision.
fn hash(versions: &[VersionRef<'_>], compacted: Revision) -> u32 {
    let latest: std::collections::BTreeMap<&[u8], VersionId> =
        versions.iter().map(|version| (version.key, version.id())).collect();
    let is_shadowed =
        |version: &VersionRef<'_>| version.is_tombstone() || latest[version.key] != version.id();
    let mut digest = cored_store::mvcc::Digest::hash_kv();
    for version in versions {
        if version.modified <= compacted && is_shadowed(version) {
            continue;
        }
        let mut record = Vec::new();
        cored_store::mvcc::push_digest_input(version, &mut record);
        digest.add(&record);
    }
    digest.value()
}

#[test]
fn what_a_conversion_would_drop_is_reported() {
    let unsupported = |from: &[u8], to: &[u8]| {
        let mut bytes = of_etcd().to_vec();
        for at in 0..bytes.len() {
            if bytes[at..].starts_with(from) {
                bytes[at..at + to.len()].copy_from_slice(to);
            }
        }
        Snapshot::open(&bytes).and_then(|it| it.unsupported()).expect("valid")
    };
    assert_eq!(unsupported(b"key", b"key"), None);
    let found = unsupported(b"authUsers", b"authUsurp").expect("a bucket");
    assert!(found.contains("unknown bucket \"authUsurp\""), "{found}");
    assert!(unsupported(b"3.7.0", b"3.9.0").is_some_and(|it| it.contains("storage version")));
}

#[test]
fn etcd_alarms_never_become_internal_alarms() {
    let mut snapshot = Snapshot::open(of_etcd()).expect("valid");
    // The writer omits internal alarms, so patch the alarm type in the file.
    let (other, internal) = (i32::MIN + 2, i32::MIN + 1);
    snapshot.backup.control.alarms.set(other, 0, true);
    let mut file = copied(&snapshot);
    let alarms = |file: &[u8]| Snapshot::open(file).expect("valid").backup.control.alarms;
    assert_eq!(alarms(&file).logged().count(), 1);
    let [other, internal] =
        [other, internal].map(|alarm| AlarmMember { member_id: 0, alarm }.encode_to_vec());
    let at = file.windows(other.len()).position(|bytes| bytes == other).expect("written");
    file[at..][..other.len()].copy_from_slice(&internal);
    assert_eq!(alarms(&file), Alarms::default());
}

#[test]
fn reads_an_etcd_snapshot() {
    let snapshot = Snapshot::open(of_etcd()).expect("valid");
    snapshot.check().expect("valid");
    let Backup { revision, control } = &snapshot.backup;
    let ControlState { compacted, leases, alarms, auth, .. } = control;
    assert_eq!((*revision, *compacted), (Revision(21), Revision(14)));
    assert_eq!(snapshot.version.as_deref(), Some("3.7.0"));
    let ttls: Vec<i64> = leases.iter().map(|(_, logged)| logged.ttl_s).collect();
    assert_eq!((ttls, alarms.of(0).count()), (vec![3600, 7000], 0));
    assert!(!auth.is_enabled() && auth.revision() > 1);
    assert_eq!(auth.users().map(|user| &user.name[..]).collect::<Vec<_>>(), [&b"ann"[..], b"root"]);
    assert_eq!(auth.roles().map(|role| &role.name[..]).collect::<Vec<_>>(), [b"reader"]);

    let versions = versions(&snapshot);
    let latest = |key: &str| {
        *versions.iter().rev().find(|version| version.key == key.as_bytes()).expect("a key")
    };
    assert_eq!(latest("key-3").value.bytes(), b"again");
    assert_eq!((latest("key-3").version, latest("key-3").create), (2, Revision(4)));
    assert_eq!(latest("key-7").version, 1);
    assert_eq!(latest("tx/b").id(), (latest("tx/a").modified, 1));
    assert!(latest("key-6").is_tombstone() && latest("empty").value.is_empty());
    assert_eq!(latest("large").value.len(), 9000);
    assert_eq!(Some(latest("bound").lease), leases.iter().nth(1).map(|(lease, _)| lease));
    // The hash that the backed-up etcd member reported.
    assert_eq!(hash(&versions, *compacted), 1_266_446_069);
}

#[test]
fn writes_what_it_read() {
    let snapshot = Snapshot::open(of_etcd()).expect("valid");
    let bytes = copied(&snapshot);
    let copy = Snapshot::open(&bytes).expect("valid");
    copy.check().expect("valid");
    assert_eq!(copy.backup, snapshot.backup);
    assert_eq!(versions(&copy), versions(&snapshot));
    assert_eq!(copied(&copy), bytes);
}

#[test]
fn limits_and_remaining_times_are_kept_where_etcd_does_not_read_them() {
    let mut snapshot = Snapshot::open(of_etcd()).expect("valid");
    let control = &mut snapshot.backup.control;
    let (lease, _) = control.leases.iter().next().expect("a lease");
    control.change(&Control::Remaining(vec![(lease, 4)]));
    control.change(&Control::LeaseOwner { lease, user: "ann".into() });
    control.change(&Control::Limits(vec![cored_store::tenants::Limit::default()]));
    let bytes = copied(&snapshot);
    let copy = Snapshot::open(&bytes).expect("valid");
    assert_eq!(copy.backup, snapshot.backup);
    assert!(leases(copy.database()).expect("valid").iter().all(|(_, it)| it.left_s == 0));
}

#[test]
fn sorts_by_key() {
    let snapshot = Snapshot::open(of_etcd()).expect("valid");
    let mut sorted = versions(&snapshot);
    sorted.sort_by(|a, b| (a.key, a.id()).cmp(&(b.key, b.id())));
    let mut by_key = snapshot.by_key().expect("valid");
    let (mut found, mut of_one, mut previous) = (Vec::new(), Vec::new(), Vec::new());
    while let Some(key) = by_key.next_into(&mut of_one) {
        assert!(key > previous.as_slice());
        previous = key.to_vec();
        assert!(!of_one.is_empty() && of_one.iter().all(|version| version.key == previous));
        found.extend_from_slice(&of_one);
    }
    assert_eq!(found, sorted);
}

#[test]
fn round_trips_an_empty_store() {
    let bytes = file_of(|file| write(file, &(&Backup::default()).into(), std::iter::empty()));
    let snapshot = Snapshot::open(&bytes).expect("valid");
    assert_eq!(snapshot.backup, Backup { revision: Revision::FIRST, ..Backup::default() });
    assert!(snapshot.by_key().expect("valid").next_into(&mut Vec::new()).is_none());
}

#[test]
fn a_revision_bump_is_not_a_key_version() {
    let snapshot = Snapshot::open(of_etcd()).expect("valid");
    let bytes = file_of(|file| {
        for (name, extra) in [("key", Some(revision(1021, 0))), ("meta", None)] {
            let mut tree = file.bucket(name);
            let bucket = snapshot.database.bucket(name.as_bytes()).expect("valid").expect("exists");
            for entry in bucket.entries() {
                let entry = entry.expect("valid");
                tree.put(entry.key, entry.value).expect("ascending");
            }
            if let Some(key) = extra {
                tree.put(&key, b"").expect("ascending");
            }
            tree.finish().expect("memory");
        }
        Ok(())
    });
    let bumped = Snapshot::open(&bytes).expect("valid");
    assert_eq!(bumped.backup.revision, Revision(1021));
    assert_eq!(versions(&bumped), versions(&snapshot));
}

#[test]
fn rejects_malformed_entries() {
    let put = b"\x0a\x01a\x10\x02\x18\x02\x20\x01";
    let cases: [(&[u8], &[u8], &str); 9] = [
        (b"short", put, "not a revision"),
        (&revision(0, 0), put, "not a revision"),
        (&revision(u64::MAX, 0), put, "not a revision"),
        (&revision(2, 1 << 32), put, "not a revision"),
        (&[&revision(2, 0)[..], b"x"].concat(), put, "not a revision"),
        (&revision(2, 0), b"\x0a\x07a", "the value is not an mvccpb.KeyValue"),
        (&revision(2, 0), b"\x18\x02\x20\x01", "a version without a key"),
        (&revision(3, 0), put, "key and value disagree on the revision"),
        (
            &revision(2, 0),
            b"\x0a\x01a\x10\x03\x18\x02\x20\x01",
            "invalid version or create revision",
        ),
    ];
    for (key, value, expected) in cases {
        let bytes = file_of(|file| {
            let mut tree = file.bucket("key");
            tree.put(key, value).expect("one");
            tree.put(&[0xff; 17], put).expect("two");
            tree.finish().expect("memory");
            file.bucket("meta").finish()
        });
        let database = Database::open(&bytes).expect("valid");
        let keys = database.bucket(b"key").expect("valid").expect("exists");
        let mut versions = read_versions(&keys);
        let why = match versions.next() {
            Some(Err(Error::Entry { bucket: "key", why, .. })) => why,
            other => panic!("{other:?}"),
        };
        assert_eq!(why, expected);
        assert!(versions.next().is_none(), "iteration stops after an error");
    }
    let bytes = file_of(|_| Ok(()));
    assert_eq!(Snapshot::open(&bytes).map(drop), Err(Error::NoBucket("key")));
}

#[test]
fn corrupt_bytes_never_panic() {
    let whole = of_etcd();
    for at in (0..whole.len()).step_by(3) {
        let mut bytes = whole.to_vec();
        bytes[at] ^= 1 << (at % 8);
        if let Ok(snapshot) = Snapshot::open(&bytes) {
            let is_valid = snapshot.check().is_ok();
            let sorted = snapshot.by_key().is_ok();
            assert!(sorted || !is_valid, "byte {at}");
        }
    }
}

fn revision(main: u64, sub: u64) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[9..].copy_from_slice(&sub.to_be_bytes());
    key
}
