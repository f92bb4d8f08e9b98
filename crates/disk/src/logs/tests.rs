//! Tests of opening logs in various states.

use super::*;
use crate::data_dir;

fn config(path: &Path, cores: &str) -> Config {
    let flags = ["--data-dir", &path.display().to_string(), "--cores", cores].map(str::to_owned);
    cored_config::read(flags, [], 2).expect("valid flags").0
}

fn start(data_dir: &mut DataDirectory, config: &Config) -> Result<Logs, Error> {
    open(data_dir, config, IoBackend::Threads, &CheckpointState::default(), None)
}

/// If the identity file records no logs, empty logs are accepted as left by an interrupted first
/// startup. Logs with records belong to an earlier member.
#[test]
fn a_new_member_rejects_an_earlier_members_records() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let config = config(directory.path(), "2");
    let mut data_dir = DataDirectory::open_founding(&config).expect("a new directory");
    let new = data_dir.identity().clone();
    drop(start(&mut data_dir, &config).expect("no logs"));
    drop(data_dir);

    let again = || {
        data_dir::write(&crate::file_system::OsFileSystem, &config.member_dir(), &new)
            .expect("written");
        DataDirectory::open_founding(&config).expect("ours")
    };
    let mut logs = start(&mut again(), &config).expect("logs without records");
    logs.open[1].append(1, 0, &[b"a record"]);
    logs.open[1].flush().expect("written");
    drop(logs);
    let failure = start(&mut again(), &config).err().expect("a record");
    assert!(matches!(failure, Error::EarlierLogs { .. }), "{failure}");
}

#[test]
fn a_log_without_a_core_keeps_no_spare_segments() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [two, one] = ["2", "1"].map(|cores| config(directory.path(), cores));
    let mut data_dir = DataDirectory::open_founding(&two).expect("a new directory");
    drop(start(&mut data_dir, &two).expect("no logs"));
    let spares = [0, 1].map(|log| two.wal_dir.join(format!("{log:05}-000000000009.spare")));
    spares.iter().for_each(|spare| std::fs::write(spare, [0; 4096]).expect("written"));
    drop(start(&mut data_dir, &one).expect("logs"));
    assert_eq!(spares.map(|spare| spare.exists()), [true, false]);
}

#[test]
fn new_logs_take_little_space_with_many_cores() {
    for (cores, mib_max) in [(1, 4), (4, 8), (12, 8), (32, 16)] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let config = Config { cores, ..config(directory.path(), "1") };
        let mut data_dir = DataDirectory::open_founding(&config).expect("a new directory");
        drop(start(&mut data_dir, &config).expect("no logs"));
        let files = std::fs::read_dir(&config.wal_dir).expect("logs").flatten();
        let bytes: u64 = files.map(|file| file.metadata().expect("a file").len()).sum();
        assert!(bytes <= mib_max << 20, "{bytes} bytes with {cores} cores");
    }
}
