//! `snapshot status`: verifies a backup and shows its revision, key count and size.

use cored_store::types::Revision;

use super::etcd;
use super::failure::Failure;
use super::file::{BackupFile, Kind};
use super::print::{Format, size, table};

/// The version shown for cored backups.
const OWN_VERSION: &str = "cored-1";

/// A backup's summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// For an etcd backup, `etcdutl`'s hash over all entries. For a cored backup, the HashKV at its
    /// revision.
    pub hash: u32,
    pub revision: Revision,
    /// Number of live keys.
    pub keys: u64,
    /// File size without the trailing checksum.
    pub bytes: u64,
    /// The storage version; empty if the file has none.
    pub version: String,
}

/// Reads and verifies a backup. A missing checksum is not an error.
pub fn status(file: &BackupFile) -> Result<Status, Failure> {
    let path = &file.path;
    // This verifies the checksum.
    file.digest(true)?;
    match file.kind {
        Kind::Etcd => of_etcd(file).map_err(Failure::etcd(path)),
        Kind::Own => {
            let snapshot = file.own()?;
            let hash = snapshot.check().and_then(|()| Ok(snapshot.hash_kv()?));
            Ok(Status {
                hash: hash.map_err(Failure::own(path))?,
                revision: snapshot.backup.revision,
                keys: snapshot.checkpoint().live(),
                bytes: file.bytes().len() as u64,
                version: OWN_VERSION.into(),
            })
        }
    }
}

fn of_etcd(file: &BackupFile) -> Result<Status, etcd::Error> {
    let snapshot = etcd::Snapshot::open(file.bytes())?;
    snapshot.check()?;
    let (hash, keys) = snapshot.digest()?;
    Ok(Status {
        hash,
        revision: snapshot.latest()?,
        keys,
        bytes: snapshot.database().size_bytes(),
        version: snapshot.version.unwrap_or_default(),
    })
}

impl Status {
    /// Formats the status, or returns `None` for an unsupported format.
    pub fn show(&self, format: Format) -> Option<String> {
        const NAMES: [&str; 5] = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
        let Status { hash, revision, keys, bytes, version } = self;
        Some(match format {
            Format::Simple | Format::Terminal => self.row().join(", ") + "\n",
            Format::Table => table(&NAMES, &[self.row()]),
            Format::Protobuf => return None,
            Format::Json => {
                let version = serde_json::Value::from(version.as_str());
                format!(
                    "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\
                     \"totalSize\":{bytes},\"version\":{version}}}\n"
                )
            }
            Format::Fields => format!(
                "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {keys}\n\
                 \"Size\" : {bytes}\n\"Version\" : {version}\n"
            ),
        })
    }

    fn row(&self) -> Vec<String> {
        let Status { hash, revision, keys, bytes, version } = self;
        vec![
            format!("{hash:x}"),
            revision.to_string(),
            keys.to_string(),
            size(*bytes),
            version.clone(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn formats_match_etcdutl() {
        let status = Status {
            hash: 0x6974_e2ab,
            revision: Revision(21),
            keys: 13,
            bytes: 40_960,
            version: "3.7.0".into(),
        };
        let show = |format| status.show(format).expect("a supported format");
        assert_eq!(show(Format::Simple), "6974e2ab, 21, 13, 41 kB, 3.7.0\n");
        assert_eq!(
            show(Format::Json),
            "{\"hash\":1769267883,\"revision\":21,\"totalKey\":13,\"totalSize\":40960,\
             \"version\":\"3.7.0\"}\n"
        );
        assert_eq!(
            show(Format::Table),
            "┌──────────┬──────────┬────────────┬────────────┬─────────┐\n\
             │   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │\n\
             ├──────────┼──────────┼────────────┼────────────┼─────────┤\n\
             │ 6974e2ab │       21 │         13 │      41 kB │   3.7.0 │\n\
             └──────────┴──────────┴────────────┴────────────┴─────────┘\n"
        );
    }

    #[test]
    fn status_of_an_etcd_backup_matches_etcdutl() {
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../disk/src/backup/fixtures/etcd-3.7.snap");
        let status = status(&BackupFile::open(&path).expect("a backup")).expect("a valid file");
        let show = |format| status.show(format).expect("a supported format");
        assert_eq!(show(Format::Simple), "6974e2ab, 21, 13, 41 kB, 3.7.0\n");
    }
}
