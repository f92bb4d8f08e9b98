//! Reads and writes the member's identity file.
//!
//! The `identity` file consists of `key: value` lines. The last is the crc32c of those before it:
//!
//! ```text
//! cored: member
//! format: 5                     see `format_version::IDENTITIES`
//! release: 0.9                  of the binary that wrote the file
//! cluster: cdf818194e3a8c32     16 hexadecimal digits
//! member: 8e9e05c52164694d      16 hexadecimal digits, never 0
//! mark: 5be1f0c98d21a743        the random directory ID
//! lanes: 2                      never changes
//! logs: 0..2                    logs 0 and 1 are in use; startup fails if one is missing
//! checkpoint: made              a checkpoint exists; startup fails if it is missing
//! name: default                 --name at first startup
//! members: [{"id":…}, …]        JSON; omitted if created as a single member
//! configuration: 3              membership version, after joining or --force-new-cluster
//! birth: 77aa12e00c3b94d1       the new incarnation ID, after --force-new-cluster
//! check: 1a2b3c4d
//! ```
//!
//! The file is replaced atomically: write and sync a new file, rename it, and sync the directory.
//! `members` is the membership at first startup, or just this member after `--force-new-cluster`.
//! Later changes are stored in the logs and the checkpoint.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use cored_proto::etcdserverpb as pb;
use cored_store::format_version::{IDENTITIES, Release};
use cored_store::redo::Configuration;
use cored_wal::Owner;

use crate::Error;
use crate::file_system::FileSystem;

/// This release writes the oldest format that it reads.
const FORMAT_MIN: u32 = Release::OLDEST.latest(IDENTITIES) as u32;
pub(super) const FORMAT_MAX: u32 = Release::OWN.latest(IDENTITIES) as u32;

pub const IDENTITY: &str = "identity";

pub(super) const IDENTITY_NEW: &str = "identity.new";

/// The contents of the identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: u64,
    /// The member ID, never 0.
    pub member: u64,
    /// The directory ID, which distinguishes this directory from all others, even those of the same
    /// member.
    pub directory_id: u64,
    pub lanes: u16,
    /// The IDs of the logs in use; see [`logs`](crate::logs). Empty until the first startup has
    /// created them.
    pub logs: Range<u16>,
    /// Whether a checkpoint exists, in which case the logs alone are incomplete.
    pub checkpoint: bool,
    /// `--name` when the directory was created.
    pub name: String,
    /// The membership when the directory was created; empty for a single member. After
    /// `--force-new-cluster` it contains only this member, with a version higher than any before.
    pub configuration: Configuration,
}

impl Identity {
    /// The owner that this member's logs are tagged with.
    pub(crate) fn owner(&self) -> Owner {
        Owner { cluster: self.cluster, member: self.member }
    }
}

/// Writes the identity file in the `member` directory `path`, which this process must have locked.
pub fn write(fs: &dyn FileSystem, path: &Path, identity: &Identity) -> io::Result<()> {
    let content = encode(identity);
    fs.replace(&path.join(IDENTITY), &path.join(IDENTITY_NEW), content.as_bytes())
}

fn encode(identity: &Identity) -> String {
    let Identity { cluster, member, directory_id, lanes, logs, checkpoint, name, configuration } =
        identity;
    let members = match configuration.members.as_slice() {
        [] => String::new(),
        _ => format!("members: {}\n", encode_members(configuration)),
    };
    let joined = match configuration.version {
        0 => String::new(),
        version => format!("configuration: {version}\n"),
    };
    let incarnation = match configuration.incarnation {
        0 => String::new(),
        incarnation => format!("birth: {incarnation:016x}\n"),
    };
    let checkpoint = if *checkpoint { "checkpoint: made\n" } else { "" };
    let release = Release::OWN;
    let text = format!(
        "cored: member\nformat: {FORMAT_MIN}\nrelease: {release}\ncluster: {cluster:016x}\nmember: {member:016x}\n\
         mark: {directory_id:016x}\nlanes: {lanes}\nlogs: {logs:?}\n{checkpoint}name: {}\n{members}{joined}{incarnation}",
        name.escape_default()
    );
    let check = crc32c::crc32c(text.as_bytes());
    format!("{text}check: {check:08x}\n")
}

pub fn read_identity(fs: &dyn FileSystem, path: &Path) -> Result<Option<Identity>, Error> {
    let file = path.join(IDENTITY);
    let text = match fs.read(&file) {
        Ok(bytes) => String::from_utf8(bytes).unwrap_or_default(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(Error::Directory { path: file, source }),
    };
    let not_ours = |why: &str| Error::NotOurs { path: path.to_owned(), why: why.to_owned() };
    let line = |key: &str| line_of(&text, key);
    if line("cored").as_deref() != Some("member") {
        return Err(not_ours("its identity file is not a member's"));
    }
    let format = line("format").and_then(|format| format.parse().ok());
    match format {
        // Only the `cored` and `format` lines are common to all formats.
        Some(found) if found > FORMAT_MAX => {
            return Err(Error::NewerFormat { path: file, found, supported: FORMAT_MAX });
        }
        Some(FORMAT_MIN..=FORMAT_MAX) => {}
        Some(1..) => {
            return Err(not_ours("its identity has a format that no release writes there"));
        }
        _ => return Err(not_ours("its identity has no format")),
    }
    decode(&text, line).map(Some).ok_or_else(|| not_ours("its identity is corrupt"))
}

/// The value of the line with this key.
pub(crate) fn line_of(text: &str, key: &str) -> Option<String> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(": ")).map(str::to_owned)
}

pub(crate) fn decode(text: &str, line: impl Fn(&str) -> Option<String>) -> Option<Identity> {
    let checked = text.rfind("check: ")?;
    // Compare as text: a bit flip can turn a hex digit to upper case without changing its value.
    if line("check")? != format!("{:08x}", crc32c::crc32c(&text.as_bytes()[..checked])) {
        return None;
    }
    let hex = |key: &str| u64::from_str_radix(&line(key)?, 16).ok();
    let (members, joining) = match line("members") {
        Some(text) => decode_members(&text)?,
        None => (Vec::new(), Vec::new()),
    };
    let version = match line("configuration") {
        Some(version) => version.parse().ok()?,
        None => 0,
    };
    let member = hex("member").filter(|member| *member != 0)?;
    let directory_id = hex("mark")?;
    let incarnation = if line("birth").is_some() { hex("birth")? } else { 0 };
    let directory_ids =
        if incarnation == 0 { BTreeMap::new() } else { [(member, directory_id)].into() };
    let logs = line("logs")?;
    let (first_log, end_log) = logs.split_once("..")?;
    Some(Identity {
        cluster: hex("cluster")?,
        member,
        directory_id,
        lanes: line("lanes")?.parse().ok().filter(|lanes| *lanes > 0)?,
        logs: first_log.parse().ok()?..end_log.parse().ok()?,
        checkpoint: line("checkpoint").is_some(),
        name: line("name")?,
        configuration: Configuration { version, members, joining, directory_ids, incarnation },
    })
}

/// Encodes the membership for the identity file. It uses JSON because names may contain any
/// character.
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

/// Returns all members, and the IDs of those still joining.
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
