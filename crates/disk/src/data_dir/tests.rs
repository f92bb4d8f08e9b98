//! Tests of opening data directories in various states.

use super::*;
use crate::identity::FORMAT_MAX;

fn config(path: &Path, arguments: &[&str]) -> Config {
    let path = path.display().to_string();
    let own = |text: &&str| (*text).to_owned();
    let fixed = ["--name", "n", "--data-dir", &path];
    let arguments = fixed.iter().chain(arguments).map(own);
    cored_config::read(arguments.collect::<Vec<_>>(), [], 2).expect("valid flags").0
}

fn open(path: &Path, arguments: &[&str]) -> Result<DataDirectory, Error> {
    DataDirectory::open_founding(&config(path, arguments))
}

fn temporary() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

impl DataDirectory {
    /// [`DataDirectory::open`] for a member that founds the cluster in its flags.
    pub(crate) fn open_founding(config: &Config) -> Result<DataDirectory, Error> {
        DataDirectory::open(config, || Ok((crate::initial_cluster::members(config)?, None)))
    }
}

#[test]
fn a_new_directory_is_private_and_keeps_its_identity() {
    let above = temporary();
    let path = above.path().join("a/b");
    let mut data_dir = open(&path, &[]).expect("a new directory");
    let mode = fs::metadata(&path).expect("it exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    assert_eq!((data_dir.identity().lanes, &data_dir.identity().logs), (LANES_DEFAULT, &(0..0)));
    data_dir.identity.logs = 3..5;
    data_dir.write().expect("written");
    let first = data_dir.identity().clone();
    drop(data_dir);
    // Changing the name or URLs does not change the identity.
    let urls = "--initial-advertise-peer-urls=http://other:1";
    let again = open(&path, &[urls, "--cores", "1"]).expect("ours");
    assert_eq!(again.identity(), &first);
}

#[test]
fn the_membership_persists_without_the_flags() {
    let directory = temporary();
    let cluster = "n=http://h:1,m=http://h:2,the third \"\\=http://h:3,n=http://h:4";
    let urls = "http://h:1,http://h:4";
    let flags = ["--initial-advertise-peer-urls", urls, "--initial-cluster", cluster];
    let data_dir = open(directory.path(), &flags).expect("new");
    assert!(!data_dir.was_created_single());
    assert_eq!(data_dir.identity().lanes, LANES_DEFAULT, "regardless of the core count");
    let clients = ["--advertise-client-urls=http://c:1"];
    let before = data_dir
        .members(&config(directory.path(), &clients), &InitialState::default())
        .expect("a member");
    drop(data_dir);
    let data_dir = open(directory.path(), &clients).expect("ours");
    let members = data_dir
        .members(&config(directory.path(), &clients), &InitialState::default())
        .expect("a member");
    assert_eq!(members, before);
    let own = members.own().expect("itself");
    assert_eq!(
        (own.name.as_str(), own.peer_ur_ls.as_slice()),
        ("n", ["http://h:1", "http://h:4"].map(str::to_owned).as_slice())
    );
    assert_eq!(own.client_ur_ls, ["http://c:1"]);
    let mut names: Vec<_> = members.others().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["m", "the third \"\\"]);
}

#[test]
fn a_single_member_ignores_a_later_initial_cluster() {
    let directory = temporary();
    drop(open(directory.path(), &[]).expect("new"));
    let cluster = "n=http://localhost:2380,m=http://h:2";
    let data_dir = open(directory.path(), &["--initial-cluster", cluster]).expect("ours");
    assert!(data_dir.was_created_single());
}

#[test]
fn a_second_open_is_rejected_with_the_lock_holders_pid() {
    let directory = temporary();
    let _first = open(directory.path(), &[]).expect("free");
    match open(directory.path(), &[]) {
        Err(Error::Locked { pid, .. }) => assert_eq!(pid, Some(std::process::id())),
        other => panic!("{other:?}"),
    }
}

/// bbolt takes a shared lock to read a database, and an exclusive one to write it.
#[test]
fn a_member_and_etcds_tools_lock_each_other_out() {
    let directory = temporary();
    let data_dir = open(directory.path(), &[]).expect("free");
    let tool = File::open(data_dir.path().join(DB)).expect("the placeholder");
    assert!(matches!(tool.try_lock_shared(), Err(fs::TryLockError::WouldBlock)));
    drop(data_dir);
    tool.try_lock_shared().expect("released");
    assert!(matches!(open(directory.path(), &[]), Err(Error::Locked { pid: None, .. })));
}

/// The duplicated descriptor simulates one inherited by a child that another thread is spawning.
#[test]
fn a_lock_is_released_although_a_child_shares_its_descriptor() {
    let directory = temporary();
    let first = lock(directory.path()).expect("free");
    let _inherited = first.file().try_clone().expect("a descriptor");
    drop(first);
    lock(directory.path()).expect("released");
}

#[test]
fn the_lane_count_is_fixed_at_first_startup() {
    let directory = temporary();
    drop(open(directory.path(), &["--lanes", "5"]).expect("new"));
    assert_eq!(open(directory.path(), &[]).expect("ours").identity().lanes, 5);
    assert!(open(directory.path(), &["--lanes", "5"]).is_ok());
    let failure = open(directory.path(), &["--lanes", "4"]).expect_err("another number");
    assert!(failure.to_string().starts_with("--lanes 4 differs from the 5 lanes of"));
    assert_eq!(failure.code(), 17);
}

#[test]
fn other_files_in_the_data_directory_are_ignored() {
    let directory = temporary();
    for name in ["name", "config", IDENTITY] {
        fs::write(directory.path().join(name), "of k3s").expect("written");
    }
    drop(open(directory.path(), &[]).expect("new"));
    assert_eq!(fs::read_dir(directory.path()).expect("readable").count(), 4);
}

#[test]
fn data_that_startup_would_ignore_is_rejected() {
    let directory = temporary();
    let member = directory.path().join(MEMBER_DIR);
    fs::create_dir_all(member.join(checkpoints::DIRECTORY)).expect("made");
    assert_eq!(open(directory.path(), &[]).expect_err("no identity").code(), 15);
    assert_eq!(fs::read_dir(member).expect("readable").count(), 1, "nothing was added");

    let directory = temporary();
    drop(open(directory.path(), &[]).expect("new"));
    let failure = open(&directory.path().join(MEMBER_DIR), &[]).expect_err("one level too deep");
    assert_eq!(failure.code(), 15);
}

#[test]
fn an_interrupted_first_startup_starts_over() {
    let directory = temporary();
    let member = directory.path().join(MEMBER_DIR);
    fs::create_dir_all(member.join(SNAP)).expect("made");
    for name in [IDENTITY_NEW, DB_NEW, LOCK] {
        fs::write(member.join(name), "cored: mem").expect("written");
    }
    assert!(open(directory.path(), &[]).is_ok());
}

#[test]
fn a_newer_format_is_reported() {
    let directory = temporary();
    let text = "cored: member\nformat: 9\nunheard: of\n";
    fs::create_dir(directory.path().join(MEMBER_DIR)).expect("made");
    fs::write(directory.path().join(MEMBER_DIR).join(IDENTITY), text).expect("written");
    match open(directory.path(), &[]) {
        Err(failure @ Error::NewerFormat { found: 9, supported: FORMAT_MAX, .. }) => {
            assert_eq!(failure.code(), 16);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_corrupt_identity_file_is_never_accepted() {
    let directory = temporary();
    drop(open(directory.path(), &[]).expect("new"));
    let member = directory.path().join(MEMBER_DIR);
    let path = member.join(IDENTITY);
    let good = fs::read(&path).expect("readable");
    for at in 0..good.len() {
        for bit in 0..8 {
            let mut bad = good.clone();
            bad[at] ^= 1 << bit;
            fs::write(&path, &bad).expect("written");
            match read_identity(&OsFileSystem, &member) {
                Ok(found) => {
                    // Only a flip in the final newline, which the checksum does not cover, may go
                    // unnoticed.
                    let found = found.expect("a file");
                    fs::write(&path, &good).expect("written");
                    assert_eq!(Some(found), read_identity(&OsFileSystem, &member).expect("good"));
                }
                Err(Error::NotOurs { .. } | Error::NewerFormat { .. }) => {}
                Err(other) => panic!("byte {at}: {other}"),
            }
        }
    }
    for len in 0..good.len() {
        fs::write(&path, &good[..len]).expect("written");
        assert!(
            read_identity(&OsFileSystem, &member).is_err() || len == good.len() - 1,
            "{len} bytes"
        );
    }
}

#[test]
fn a_name_with_special_characters_round_trips() {
    let directory = temporary();
    let name = "ü\n\"lanes: 9\"";
    let mut config = config(directory.path(), &[]);
    config.name = name.to_owned();
    config.initial_cluster[0].0 = name.to_owned();
    drop(DataDirectory::open_founding(&config).expect("new"));
    let data_dir = DataDirectory::open_founding(&config).expect("ours");
    assert_eq!(data_dir.identity().lanes, LANES_DEFAULT);
    assert_eq!(data_dir.identity().name, name.escape_default().to_string());
}

#[test]
fn a_creation_error_names_the_path() {
    let directory = temporary();
    let file = directory.path().join("file");
    fs::write(&file, "").expect("written");
    let failure = open(&file.join("below"), &[]).expect_err("a file is not a directory");
    assert_eq!(failure.code(), 14);
    assert!(failure.to_string().contains("below"), "{failure}");
}
