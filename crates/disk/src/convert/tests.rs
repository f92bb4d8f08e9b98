//! Conversion tests on data directories written by real etcd releases; see `fixtures/make`.

use std::process::Command;

use cored_engine::checkpoint_format::Manifest;
use cored_store::types::Revision;
use nix::fcntl::{FcntlArg, fcntl};

use super::*;
use crate::DB_PLACEHOLDER;
use crate::conversion_fixture::{Fixture, run_child};
use crate::data_dir::DataDirectory;
use crate::files::steps::Fault;
use crate::verify::verify;

const VERSIONS: [&str; 2] = ["3.4", "3.7"];
const SEGMENT: &str = "0000000000000000-0000000000000000.wal";
const CHILD: &str = "convert::tests::child_that_is_killed_at_a_step";

fn of_etcd(name: &str, version: &str) -> Fixture {
    Fixture::unpack(&format!("src/convert/fixtures/{name}-{version}.tar.gz"), "")
}

impl Fixture {
    fn db(&self) -> PathBuf {
        self.config.member_dir().join(DB)
    }

    fn segment(&self) -> PathBuf {
        self.config.wal_dir.join(SEGMENT)
    }

    fn assert_converted(&self) {
        let verified = verify(&self.config.data_dir, Some(&self.config.wal_dir)).expect("valid");
        assert_eq!((verified.checkpoint, verified.keys), (Some(Revision(4)), 2));
        assert_eq!(fs::read_to_string(self.db()).expect("a file"), DB_PLACEHOLDER);
        assert!(!self.segment().exists() && !self.config.member_dir().join(COMMITTED).exists());
    }

    fn assert_rejected(&self, code: u8, reason: &str) {
        let before = self.files();
        let failure = convert(&self.config).expect_err(reason);
        assert!(failure.code() == code && failure.to_string().contains(reason), "{failure}");
        assert_eq!(self.files(), before, "{reason}");
    }

    fn roll_back(&self) {
        let status = Command::new("sh").arg("-c").arg(rollback_commands(&self.config)).status();
        assert!(status.expect("there is a shell").success());
    }
}

#[test]
fn a_stopped_single_member_keeps_its_data_and_its_ids() {
    for version in VERSIONS {
        let fixture = of_etcd("stopped", version);
        for _ in 0..2 {
            convert(&fixture.config).expect(version);
            fixture.assert_converted();
        }
        let opened = DataDirectory::open_founding(&fixture.config).expect("ours");
        let identity = opened.identity();
        assert_eq!(
            (identity.member, identity.cluster),
            (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32)
        );
        assert!(opened.was_created_single());
        let directory = fixture.config.member_dir().join(checkpoints::DIRECTORY);
        let manifest = fs::read(checkpoints::manifest_file(&directory, 1)).expect("a file");
        let last = Manifest::decode(&manifest).expect("valid").cuts[0];
        assert!(last.term >= 2 && last.index >= 6, "etcd's log continues: {last:?}");
        let placeholder = fs::File::open(fixture.db()).expect("a file");
        assert!(placeholder.try_lock_shared().is_err(), "the lock is on the new file");
    }
}

#[test]
fn a_restored_member_keeps_its_membership_regardless_of_flags() {
    for version in VERSIONS {
        let fixture = of_etcd("restored", version);
        convert(&fixture.config).expect(version);
        fixture.assert_converted();
        let identity =
            DataDirectory::open_founding(&fixture.config).expect("ours").identity().clone();
        let listed = [("a", 1), ("b", 2), ("c", 3)]
            .map(|(name, port)| (name.to_owned(), vec![format!("http://127.0.0.1:{port}")]));
        let expected =
            cored_store::cluster::Members::first(&listed, "etcd-cluster", "a").expect("listed");
        assert_eq!(identity.member, expected.own_id);
        assert_eq!(identity.configuration.members, expected.configuration.members);
    }
}

#[test]
fn rollback_works_after_a_second_conversion() {
    let fixture = of_etcd("stopped", "3.7");
    let original = fixture.files();
    for _ in 0..2 {
        convert(&fixture.config).expect("etcd's directory");
        fixture.roll_back();
        assert!(fixture.has(&original));
    }
}

#[test]
fn members_from_before_a_restore_are_ignored() {
    let fixture = of_etcd("moved", "3.4");
    let db = fs::read(fixture.db()).expect("readable");
    assert_eq!(Snapshot::open(&db).and_then(|it| it.members()).expect("valid").len(), 2);
    convert(&fixture.config).expect("it has a single member");
}

#[test]
fn a_database_that_may_lack_data_is_left_alone() {
    for version in VERSIONS {
        of_etcd("behind", version).assert_rejected(15, "may lack entry");
        of_etcd("grown", version).assert_rejected(15, "other members");
    }
    let fixture = of_etcd("stopped", "3.7");
    fs::copy(of_etcd("behind", "3.7").db(), fixture.db()).expect("copied");
    fixture.assert_rejected(15, "coredctl snapshot restore etcd.snap --data-dir '");
}

#[test]
fn keys_of_the_v2_api_are_dropped_only_on_request() {
    for name in ["v2-wal", "v2-snap"] {
        let mut fixture = of_etcd(name, "3.4");
        fixture.assert_rejected(15, r#"v2 API, such as "/kept" (keys: 1)"#);
        fixture.config.drops_unsupported_data = true;
        assert!(convert(&fixture.config).expect(name));
    }
    assert!(convert(&of_etcd("v2-deleted", "3.4").config).expect("none is left"));

    let fixture = of_etcd("v2-snap", "3.4");
    let snap = fixture.config.member_dir().join(SNAP);
    let latest = names(&snap).expect("readable").into_iter().rfind(|it| it.ends_with(".snap"));
    fs::write(snap.join(latest.expect("a snapshot")), "corrupt").expect("written");
    fixture.assert_rejected(15, "may hide data of the v2 API");
}

#[test]
fn an_incomplete_or_mixed_directory_is_left_alone() {
    let rejected = |reason, change: fn(&mut Fixture) -> io::Result<()>| {
        let mut fixture = of_etcd("stopped", "3.7");
        change(&mut fixture).expect("changed");
        fixture.assert_rejected(15, reason);
    };
    rejected("has no WAL", |it| fs::remove_file(it.segment()));
    rejected("is not its database", |it| fs::remove_file(it.db()));
    rejected("snap/db: ", |it| fs::write(it.db(), [7; 20480]));
    rejected("names no member", |it| fs::write(it.segment(), []));
    rejected("cored files", |it| fs::write(it.config.member_dir().join(IDENTITY), ""));
    rejected("a cored WAL", |it| fs::write(it.config.wal_dir.join("00000-000000000001.wal"), ""));
    rejected("are missing", |it| {
        fs::write(it.config.wal_dir.join("0000000000000002-0000000000000099.wal"), "")
    });
}

#[test]
fn wal_corruption_never_hides_an_unapplied_entry() {
    let fixture = of_etcd("behind", "3.7");
    let intact = fs::read(fixture.segment()).expect("readable");
    let len = intact.iter().rposition(|byte| *byte != 0).expect("records") + 9;
    let segments = wal::segments(&fixture.config.wal_dir).expect("readable");
    let read = |bytes: &[u8]| {
        fs::write(fixture.segment(), bytes).expect("written");
        wal::read(&segments, 5).ok().map(|log| log.first_unapplied)
    };
    assert!(matches!(read(&intact[..len]), Some(Some(_))));
    for at in 0..len {
        let (mut flipped, mut zeroed) = (intact[..len].to_vec(), intact[..len].to_vec());
        flipped[at] ^= 0x10;
        zeroed[at..(at + 8).min(len)].fill(0);
        assert!(read(&flipped) != Some(None) && read(&zeroed) != Some(None), "byte {at}");
    }
}

#[test]
fn nothing_is_converted_while_etcd_holds_one_of_its_locks() {
    let fixture = of_etcd("stopped", "3.7");
    let lock = FileLock::try_new(File::open(fixture.db()).expect("a file")).expect("free");
    fixture.assert_rejected(13, "locked");
    drop(lock);

    let segment = File::options().write(true).open(fixture.segment()).expect("a file");
    fcntl(&segment, FcntlArg::F_OFD_SETLK(&super::wal::WRITE_LOCK)).expect("free");
    fixture.assert_rejected(13, "locked");
}

#[test]
fn child_that_is_killed_at_a_step() {
    run_child(convert);
}

#[test]
fn after_a_crash_at_any_step_etcd_has_all_its_data_or_cannot_start_and_cored_continues() {
    for happens in [Fault::Killed, Fault::Full] {
        let mut commits = [0; 2];
        for step in 0.. {
            let mut fixture = of_etcd("restored", "3.7");
            if happens == Fault::Full {
                fixture = fixture.with_wal_dir("member/wal");
            }
            let original = fixture.files();
            let is_interrupted = fixture.interrupt(convert, CHILD, step, happens);
            let is_committed = !data_dir::has_etcd_db(&fixture.config.member_dir());
            assert!(fixture.db().exists() && (is_committed || fixture.has(&original)), "{step}");
            commits[usize::from(is_committed)] += 1;
            convert(&fixture.config).unwrap_or_else(|error| panic!("step {step}: {error}"));
            fixture.assert_converted();
            fixture.roll_back();
            assert!(fixture.has(&original), "step {step}");
            convert(&fixture.config).expect("etcd's directory again");
            if !is_interrupted {
                break;
            }
        }
        assert!(commits[0] > 10 && commits[1] > 5, "{commits:?}");
    }
}
