//! The data directory: creates it, locks it, and reads and writes the identity of the member.
//!
//! As in etcd, all state is in its subdirectory `member`, which operators move, archive and remove. Other files in the
//! data directory are ignored. `docs/formats.md` lists the content of `member`.
//!
//! The file `identity` has lines `key: value`. The last line is the crc32c of the lines before it:
//!
//! ```text
//! cored: member
//! format: 4                     see `release::IDENTITIES`
//! cluster: cdf818194e3a8c32     16 hexadecimal digits
//! member: 8e9e05c52164694d      16 hexadecimal digits, never 0
//! mark: 5be1f0c98d21a743        random number of this directory
//! lanes: 2                      fixed from now on
//! logs: 2                       logs 0…1 exist; a start without one of them is refused
//! checkpoint: made              there is a checkpoint; a start without one is refused
//! name: default                 --name at the first start
//! members: [{"id":…}, …]        not if the member was created without others; JSON
//! configuration: 3              version of that list, if the member joined a cluster or was forced to leave one
//! birth: 77aa12e00c3b94d1       mark of the new cluster, if the member was forced to leave one
//! check: 1a2b3c4d
//! ```
//!
//! The file is replaced as a whole: a new file is written and synced, it gets the name of the old
//! one, and the directory is synced. The members are those at the first start, or only this one after
//! `--force-new-cluster`. Later changes are in the logs and in the checkpoint.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use cored_proto::etcdserverpb as pb;
use cored_wal::Owner;
use cored_wal::disk::direct::FileLock;
use cored_wal::disk::is_full;

use super::{checkpoints, files, logs};
use crate::cluster::Members;
use crate::config::{Config, MEMBER_DIR, Url};
use crate::node::Failure;
use crate::node::bootstrap;
use crate::redo::Configuration;
use crate::release::{IDENTITIES, Release};
use crate::replay::Start;

/// The format that this release writes, and the newest one that it reads.
const FORMAT: u8 = Release::OLDEST.newest(IDENTITIES);
const FORMAT_MAX: u32 = Release::OWN.newest(IDENTITIES) as u32;

/// The oldest format that this release reads.
const FORMAT_MIN: u32 = 4;

/// By default a new single member has one lane for each core, at most this many.
const LANES_DEFAULT_MAX: u16 = 16;

/// Default number of lanes in a cluster. All members must have the same number, so it cannot depend
/// on the cores: a member with fewer cores runs several lanes on each. Eight lanes let eight cores
/// write. On a small machine they cost little, because all lanes of a core share one disk write and
/// one message to each member per turn.
const LANES_OF_CLUSTER: u16 = 8;

pub(super) const IDENTITY: &str = "identity";
const IDENTITY_NEW: &str = "identity.new";
const LOCK: &str = "lock";

/// etcd's directory for its database, and the database.
pub(super) const SNAP: &str = "snap";
pub(super) const DB: &str = "snap/db";
const DB_NEW: &str = "snap/db.new";

/// The content of `member/snap/db`. Scripts test for that file to learn whether a member has data. etcd opens it before it writes
/// anything, and exits because it is not a database. Without it, etcd could start with an empty store.
///
/// The text is part of the format: a start takes any other content for a database of etcd.
pub const DB_PLACEHOLDER: &str = "This member's data is in cored's format, which etcd cannot read. This file is no \
    backup: use `etcdctl snapshot save`, or archive the whole directory `member` of a stopped member.\n";

/// The content of the identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster's number.
    pub cluster: u64,
    /// The member's number, never 0.
    pub member: u64,
    /// Distinguishes this directory from all others, also of the same member.
    pub mark: u64,
    /// Number of lanes.
    pub lanes: u16,
    /// Logs 0 to `logs - 1` exist.
    pub logs: u16,
    /// Whether there is a checkpoint. Then the logs alone are not complete.
    pub checkpoint: bool,
    /// `--name` when the directory was made.
    pub name: String,
    /// All members of the cluster when the directory was made; none for a single member. Only this member, with a
    /// higher version than all other lists had, after `--force-new-cluster`.
    pub configuration: Configuration,
}

impl Identity {
    /// The member as the owner of its logs.
    pub(crate) fn owner(&self) -> Owner {
        Owner { cluster: self.cluster, member: self.member }
    }
}

/// A data directory that this process has locked.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    /// The directory `member`.
    path: PathBuf,
    identity: Identity,
    _lock: FileLock,
}

impl DataDirectory {
    /// Opens the data directory, after [`convert`](super::convert::convert), and makes it (mode 0700) if it is missing. A new one gets
    /// `--lanes` lanes. Without that flag a single member gets one lane for each core, at most
    /// [`LANES_DEFAULT_MAX`].
    ///
    /// # Errors
    /// [`Failure::Cluster`], [`Failure::Locked`], [`Failure::Directory`], [`Failure::NotOurs`],
    /// [`Failure::Preview`], [`Failure::NewerFormat`], [`Failure::Lanes`].
    pub(crate) fn open(config: &Config) -> Result<DataDirectory, Failure> {
        let (path, lock) = make(config)?;
        if let Some(identity) = read_identity(&path)? {
            if let Some(asked) = config.lanes.filter(|asked| *asked != identity.lanes) {
                return Err(Failure::Lanes { path, asked, found: identity.lanes });
            }
            if identity.configuration.members.is_empty() && config.initial_cluster.len() > 1 {
                let path = path.display();
                tracing::warn!(%path, "this member was created without others; --initial-cluster is ignored");
            }
            if config.discovery.is_some() {
                let path = path.display();
                tracing::warn!(%path, "discovery is ignored since the member is initialized already");
            }
            return Ok(DataDirectory { path, identity, _lock: lock });
        }
        let found = bootstrap::begin(config)?;
        let data_dir = DataDirectory { path, identity: identity(config, found)?, _lock: lock };
        data_dir.write()?;
        Ok(data_dir)
    }

    /// Opens and locks the data directory of an existing member. Nothing else in it changes.
    ///
    /// # Errors
    /// [`Failure::Locked`], [`Failure::Directory`], [`Failure::NotOurs`], [`Failure::Preview`],
    /// [`Failure::NewerFormat`].
    pub(crate) fn existing(data_dir: &Path) -> Result<DataDirectory, Failure> {
        let path = member_dir(data_dir)?;
        let Some(identity) = read_identity(&path)? else {
            return Err(Failure::NotOurs { path, why: "it has no identity".into() });
        };
        let lock = lock(&path)?;
        Ok(DataDirectory { path, identity, _lock: lock })
    }

    /// Makes and locks a data directory that has no identity until [`DataDirectory::write`] gives it one.
    ///
    /// # Errors
    /// [`Failure::Locked`], [`Failure::Directory`].
    pub(crate) fn create(config: &Config, members: Members) -> Result<DataDirectory, Failure> {
        let identity = identity(config, (members, None))?;
        let (path, lock) = make(config)?;
        Ok(DataDirectory { path, identity, _lock: lock })
    }

    /// Removes the files of [`DataDirectory::create`] and [`DataDirectory::write`], as far as possible.
    pub(crate) fn abandon(self) {
        for name in [IDENTITY, IDENTITY_NEW, DB, LOCK] {
            let _ = fs::remove_file(self.path.join(name));
        }
        let _ = fs::remove_dir(self.path.join(SNAP));
        let _ = fs::remove_dir(&self.path);
    }

    /// The directory `member`.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether the cluster had no other member when the directory was made.
    pub(crate) fn was_created_single(&self) -> bool {
        self.identity.configuration.members.is_empty()
    }

    /// The members of the cluster. The list of the logs and the checkpoint is used if it is newer
    /// than that of the identity file. The name and the client URLs of this member are those of its
    /// flags.
    ///
    /// # Errors
    /// [`Failure::Removed`]
    pub(crate) fn members(&self, config: &Config, start: &Start) -> Result<Members, Failure> {
        let strings = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
        let Identity { cluster: cluster_id, member: own_id, mark, .. } = self.identity;
        let mut configuration = self.identity.configuration.clone();
        if configuration.members.is_empty() {
            let peer_ur_ls = strings(&config.advertise_peer_urls);
            let own = pb::Member { id: own_id, peer_ur_ls, ..pb::Member::default() };
            configuration.members.push(own);
        }
        let logged = start.members.as_ref();
        if let Some(newer) = logged.filter(|logged| logged.replaces(&configuration)) {
            configuration.clone_from(newer);
        }
        let mut configuration = start.control.known_members(&configuration);
        let own = configuration.members.iter_mut().find(|member| member.id == own_id);
        let own = own.ok_or_else(|| Failure::Removed { path: self.path.clone() })?;
        let advertised = strings(&config.advertise_peer_urls);
        if own.peer_ur_ls.iter().any(|url| !advertised.contains(url)) {
            let (id, urls) = (format!("{own_id:x}"), advertised.join(","));
            let known = own.peer_ur_ls.join(",");
            tracing::warn!(
                known,
                advertised = urls,
                "the other members look for this one at its old address. If it has moved, tell them: etcdctl member \
                 update {id} --peer-urls={urls}"
            );
        }
        own.name.clone_from(&config.name);
        own.client_ur_ls = strings(&config.advertise_client_urls);
        Ok(Members { cluster_id, own_id, mark, configuration })
    }

    /// Whether this is a new member of an existing cluster, and has no data yet.
    pub(crate) fn joins_cluster(&self) -> bool {
        self.identity.configuration.version > 0 && !self.has_data()
    }

    /// Whether there are data of an earlier start, or of a backup.
    pub(crate) fn has_data(&self) -> bool {
        self.identity.logs > 0 || self.identity.checkpoint
    }

    /// Removes all other members from the cluster, durably. `version` must be higher than that of any
    /// other list of members.
    ///
    /// # Errors
    /// [`Failure::Directory`].
    pub(crate) fn leave_others(&mut self, own: &pb::Member, version: u64) -> Result<(), Failure> {
        let own = pb::Member { is_learner: false, client_ur_ls: Vec::new(), ..own.clone() };
        let marks = [(own.id, self.identity.mark)].into();
        let (members, joining) = (vec![own], Vec::new());
        // The others do not believe that they are removed, because they have another mark of birth.
        self.identity.configuration =
            Configuration { version, members, joining, marks, birth: random() };
        self.write()
    }

    /// The list of members that [`DataDirectory::leave_others`] has made, if the logs, whose newest list is
    /// `logged`, do not have it yet.
    pub(crate) fn left_others(&self, logged: Option<&Configuration>) -> Option<&Configuration> {
        // A member that was created without others has none in its identity.
        let own = Some(&self.identity.configuration).filter(|it| it.members.len() == 1);
        own.filter(|own| logged.is_none_or(|logged| logged.version < own.version))
    }

    /// Records that logs 0 to `logs - 1` exist, so that a start without one of them is refused.
    ///
    /// # Errors
    /// [`Failure::Directory`].
    pub(crate) fn note_logs(&mut self, logs: u16) -> Result<(), Failure> {
        if logs > self.identity.logs {
            self.identity.logs = logs;
            self.write()?;
        }
        Ok(())
    }

    /// Writes the identity file.
    ///
    /// # Errors
    /// [`Failure::Directory`].
    pub(crate) fn write(&self) -> Result<(), Failure> {
        let path = || self.path.join(IDENTITY);
        write(&self.path, &self.identity)
            .map_err(|source| Failure::Directory { path: path(), source })
    }

    /// Sets [`Identity::checkpoint`], without writing the file.
    pub(crate) fn note_checkpoint(&mut self) {
        self.identity.checkpoint = true;
    }
}

/// A random number that is not 0.
fn random() -> u64 {
    logs::salt().max(1)
}

/// Writes the identity file of the directory `member` at `path`, which this process must have locked.
pub(crate) fn write(path: &Path, identity: &Identity) -> io::Result<()> {
    let content = encode(identity);
    files::replace(&path.join(IDENTITY), &path.join(IDENTITY_NEW), content.as_bytes())
}

/// The directory `member` of a data directory. It may be missing.
///
/// # Errors
/// [`Failure::Preview`]: 0.1 and 0.2 kept their files directly in the data directory. [`Failure::NotOurs`] if `data_dir`
/// is itself a directory `member`.
pub(crate) fn member_dir(data_dir: &Path) -> Result<PathBuf, Failure> {
    let member = data_dir.join(MEMBER_DIR);
    let is_ours = |text: Vec<u8>| text.starts_with(b"cored: member\n");
    if member.join(SNAP).exists() || !fs::read(data_dir.join(IDENTITY)).is_ok_and(is_ours) {
        return Ok(member);
    }
    let path = data_dir.to_owned();
    Err(match data_dir.join(DB).exists() {
        true => Failure::NotOurs { path, why: "it belongs into one, as its `member`".into() },
        false => Failure::Preview { path },
    })
}

/// Whether the directory `member` has a file [`DB`] that is not [`DB_PLACEHOLDER`].
pub(super) fn has_etcd_db(member: &Path) -> bool {
    let mut start = Vec::new();
    let limit = DB_PLACEHOLDER.len() as u64 + 1;
    let read = File::open(member.join(DB)).and_then(|db| db.take(limit).read_to_end(&mut start));
    read.is_ok() && start != DB_PLACEHOLDER.as_bytes()
}

/// Replaces the file [`DB`] in the directory `member` atomically.
pub(super) fn write_placeholder(member: &Path) -> io::Result<()> {
    files::replace(&member.join(DB), &member.join(DB_NEW), DB_PLACEHOLDER.as_bytes())
}

/// Creates the directory `member` with the file [`DB`], if they are missing, and locks it.
fn make(config: &Config) -> Result<(PathBuf, FileLock), Failure> {
    let (data_dir, path) = (&config.data_dir, member_dir(&config.data_dir)?);
    if path.join(checkpoints::DIRECTORY).exists() && !path.join(IDENTITY).exists() {
        return Err(Failure::NotOurs { path, why: "it has a checkpoint and no identity".into() });
    }
    let mode = fs::metadata(data_dir).map_or(0, |found| found.permissions().mode() & 0o777);
    if mode & 0o077 != 0 {
        let (path, mode) = (data_dir.display(), format!("{mode:o}"));
        tracing::warn!(%path, mode, "other users may enter the data directory; mode 700 is recommended");
    }
    let failed = |source| Failure::Directory { path: path.clone(), source };
    files::make_directory(&path.join(SNAP)).map_err(failed)?;
    let lock = lock(&path)?;
    if !path.join(DB).exists() {
        write_placeholder(&path).map_err(failed)?;
    }
    Ok((path, lock))
}

/// Locks the directory `member`.
pub(crate) fn lock(path: &Path) -> Result<FileLock, Failure> {
    let directory = |source| Failure::Directory { path: path.join(LOCK), source };
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(false).mode(files::FILE_MODE);
    let lock = match options.open(path.join(LOCK)).and_then(FileLock::try_new) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            // The number is only for the message.
            let pid = fs::read_to_string(path.join(LOCK)).unwrap_or_default();
            return Err(Failure::Locked { path: path.to_owned(), pid: pid.trim().parse().ok() });
        }
        lock => lock.map_err(directory)?,
    };
    let file = lock.file();
    // Overwrite the old number and then truncate, because that works on a full disk.
    let note = format!("{}\n", std::process::id());
    let noted =
        file.write_all_at(note.as_bytes(), 0).and_then(|()| file.set_len(note.len() as u64));
    match noted {
        Err(error) if !is_full(&error) => Err(directory(error)),
        _ => Ok(lock),
    }
}

fn encode(identity: &Identity) -> String {
    let Identity { cluster, member, mark, lanes, logs, checkpoint, name, configuration } = identity;
    let members = match configuration.members.as_slice() {
        [] => String::new(),
        _ => format!("members: {}\n", encode_members(configuration)),
    };
    let joined = match configuration.version {
        0 => String::new(),
        version => format!("configuration: {version}\n"),
    };
    let birth = match configuration.birth {
        0 => String::new(),
        birth => format!("birth: {birth:016x}\n"),
    };
    let checkpoint = if *checkpoint { "checkpoint: made\n" } else { "" };
    let text = format!(
        "cored: member\nformat: {FORMAT}\ncluster: {cluster:016x}\nmember: {member:016x}\n\
         mark: {mark:016x}\nlanes: {lanes}\nlogs: {logs}\n{checkpoint}name: {}\n{members}{joined}{birth}",
        name.escape_default()
    );
    let check = crc32c::crc32c(text.as_bytes());
    format!("{text}check: {check:08x}\n")
}

/// The identity in the directory `member` at `path`, if there is one.
pub(crate) fn read_identity(path: &Path) -> Result<Option<Identity>, Failure> {
    let file = path.join(IDENTITY);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => String::new(),
        Err(source) => return Err(Failure::Directory { path: file, source }),
    };
    let not_ours = |why: &str| Failure::NotOurs { path: path.to_owned(), why: why.to_owned() };
    let line = |key: &str| {
        text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(": ")).map(str::to_owned)
    };
    if line("cored").as_deref() != Some("member") {
        return Err(not_ours("its identity is not one of a member"));
    }
    let format = line("format").and_then(|format| format.parse().ok());
    match format {
        // Only the lines `cored` and `format` are the same in all formats.
        Some(found) if found > FORMAT_MAX => {
            return Err(Failure::NewerFormat { path: file, found, supported: FORMAT_MAX });
        }
        Some(FORMAT_MIN..=FORMAT_MAX) => {}
        Some(1..) => return Err(Failure::Preview { path: path.to_owned() }),
        _ => return Err(not_ours("its identity has no format")),
    }
    decode(&text, line).map(Some).ok_or_else(|| not_ours("its identity is damaged"))
}

fn decode(text: &str, line: impl Fn(&str) -> Option<String>) -> Option<Identity> {
    let checked = text.rfind("check: ")?;
    // Compared as text: a flipped bit can change a digit to upper case, which has the same value.
    if line("check")? != format!("{:08x}", crc32c::crc32c(&text.as_bytes()[..checked])) {
        return None;
    }
    let hex = |key: &str| u64::from_str_radix(&line(key)?, 16).ok();
    let members = line("members").map_or(Some(Default::default()), |text| decode_members(&text))?;
    let (members, joining) = members;
    let version = line("configuration").map_or(Some(0), |version| version.parse().ok())?;
    let (member, mark) = (hex("member").filter(|member| *member != 0)?, hex("mark")?);
    let birth = if line("birth").is_some() { hex("birth")? } else { 0 };
    let marks = if birth == 0 { BTreeMap::new() } else { [(member, mark)].into() };
    Some(Identity {
        cluster: hex("cluster")?,
        member,
        mark,
        lanes: line("lanes")?.parse().ok().filter(|lanes| *lanes > 0)?,
        logs: line("logs")?.parse().ok()?,
        checkpoint: line("checkpoint").is_some(),
        name: line("name")?,
        configuration: Configuration { version, members, joining, marks, birth },
    })
}

/// The identity of a new member. If it joins an existing cluster, `joined` is the number of lanes
/// there.
fn identity(
    config: &Config,
    (members, joined): (Members, Option<u16>),
) -> Result<Identity, Failure> {
    let Members { cluster_id, own_id, mut configuration, .. } = members;
    // This member has no data of the cluster yet. The next list in its log has the marks.
    (configuration.marks, configuration.birth) = (BTreeMap::new(), 0);
    if let Some((asked, found)) = config.lanes.zip(joined).filter(|(asked, found)| asked != found) {
        return Err(Failure::Lanes { path: config.data_dir.clone(), asked, found });
    }
    let default = match configuration.members.len() {
        1 => config.cores.min(LANES_DEFAULT_MAX),
        _ => LANES_OF_CLUSTER,
    };
    if configuration.members.len() == 1 {
        configuration.members.clear();
    }
    Ok(Identity {
        cluster: cluster_id,
        member: own_id,
        mark: random(),
        lanes: joined.or(config.lanes).unwrap_or(default),
        logs: 0,
        checkpoint: false,
        name: config.name.clone(),
        configuration,
    })
}

/// The members of a cluster as a line of the identity file. It is JSON, because names may contain
/// any character.
fn encode_members(Configuration { members, joining, .. }: &Configuration) -> String {
    let member = |member: &pb::Member| {
        let id = format!("{:016x}", member.id);
        let mut fields =
            serde_json::json!({ "id": id, "name": member.name, "peer_urls": member.peer_ur_ls });
        if member.is_learner {
            fields["learner"] = true.into();
        }
        if joining.contains(&member.id) {
            fields["joining"] = true.into();
        }
        fields
    };
    serde_json::Value::from(members.iter().map(member).collect::<Vec<_>>()).to_string()
}

/// All members, and the numbers of those that are joining.
fn decode_members(text: &str) -> Option<(Vec<pb::Member>, Vec<u64>)> {
    let members: serde_json::Value = serde_json::from_str(text).ok()?;
    let members = members.as_array()?;
    let member = |member: &serde_json::Value| {
        let urls = member["peer_urls"].as_array()?.iter();
        Some(pb::Member {
            id: u64::from_str_radix(member["id"].as_str()?, 16).ok()?,
            name: member["name"].as_str()?.to_owned(),
            peer_ur_ls: urls.map(|url| url.as_str().map(str::to_owned)).collect::<Option<_>>()?,
            client_ur_ls: Vec::new(),
            is_learner: member["learner"] == true,
        })
    };
    let found: Vec<pb::Member> = members.iter().map(member).collect::<Option<_>>()?;
    let joining = found.iter().zip(members).filter(|(_, fields)| fields["joining"] == true);
    let joining = joining.map(|(member, _)| member.id).collect();
    Some((found, joining))
}

#[cfg(test)]
mod tests;
