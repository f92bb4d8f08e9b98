//! Argument parsing for `snapshot`. The work is done in `save`, `status`, `restore` and `verify`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cored_config::{Config, EarlyExit, Url};
use cored_follow::all;
use cored_proto::backup::WITHOUT_QUORUM;
use cored_proto::etcdserverpb::{MemberListRequest, SnapshotRequest, StatusRequest};
use jiff::Timestamp;

use crate::archive::{self, Choice, RestoreTarget};
use crate::bucket::BucketFlags;
use crate::client::Client;
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::kv::exactly;
use crate::new_revision::{self, REUSE_RISK};
use crate::print::Outcome;
use crate::survey::{ProbeResult, survey};
use crate::{Name, restore, save, status, verify};

/// Manages backups.
#[derive(Subcommand, Debug)]
pub enum Snapshot {
    /// Saves a backup of a running member to FILE, in etcd's format.
    Save {
        /// The file to create, or s3://BUCKET/NAME with the AWS_* variables.
        #[arg(value_name = "FILE")]
        words: Vec<PathBuf>,
        /// Use cored's native format, which is faster for a large store but unreadable by etcd.
        #[arg(long)]
        native: bool,
        /// Accept a backup that may lack acknowledged writes. Without a quorum, a cored still rejects
        /// the request if it cannot check the caller, and the error says what to do then.
        #[arg(long)]
        allow_stale: bool,
        #[command(flatten)]
        bucket: BucketFlags,
    },
    /// Verifies a backup and shows its revision, key count and size.
    Status {
        /// The backup file, or its s3:// URL.
        #[arg(value_name = "FILE")]
        words: Vec<PathBuf>,
        #[command(flatten)]
        bucket: BucketFlags,
    },
    /// Creates a new member's data directory from a cored or etcd backup, or from an archive.
    Restore(Box<Restore>),
    /// Verifies every byte of a backup or of a stopped member's data directory.
    Verify {
        /// The backup file, its s3:// URL, or a data directory.
        path: PathBuf,
        /// WAL directory, if not in the data directory.
        #[arg(long)]
        wal_dir: Option<PathBuf>,
        #[command(flatten)]
        bucket: BucketFlags,
    },
}

impl Snapshot {
    pub async fn run(self, context: Context, name: Name) -> Outcome {
        let out = &context.out;
        match self {
            Snapshot::Save { words, native, allow_stale, bucket } => {
                let [file] = exactly(&words, "snapshot save expects one argument <filename>")?;
                let client = choose_member(context.client()?, name, allow_stale).await?;
                let request =
                    SnapshotRequest { cored_native: native, cored_allow_stale: allow_stale };
                let version = match save_to(&context, &client, request, &bucket, file).await {
                    Ok(version) => version,
                    Err(failure) => return Err(advise_survivor(&client, failure).await),
                };
                if native && !allow_stale {
                    save::report_backup(&client).await;
                }
                out.line(format_args!("Snapshot saved at {}", file.display()))?;
                // It is not the version of the file, which `snapshot status` shows.
                if name != Name::Coredctl && !version.is_empty() {
                    out.line(format_args!("Server version {version}"))?;
                }
                Ok(())
            }
            Snapshot::Status { words, bucket } => {
                let [file] = exactly(&words, "snapshot status requires exactly one argument")?;
                let file = bucket.open_backup(file).await?;
                let shown = status::status(&file)?.show(out.format());
                out.bytes(shown.ok_or_else(|| out.unsupported())?.as_bytes())
            }
            Snapshot::Restore(restore) => {
                let config = restore.config()?;
                let restored = restore.run(&config, name).await?;
                let text = format!("Restored into {}: {restored}", config.data_dir.display());
                // etcdutl prints nothing.
                match name {
                    Name::Coredctl => out.lines([text, restore.how_to_start(&config)]),
                    Name::Etcdctl | Name::Etcdutl => Ok(()),
                }
            }
            Snapshot::Verify { path, wal_dir, bucket } => {
                if wal_dir.is_some() && !path.is_dir() {
                    return Err(Failure::bad_args("--wal-dir needs a data directory"));
                }
                let summary = match bucket.bucket(&path)? {
                    Some(_) => verify::backup(&bucket.open_backup(&path).await?)?,
                    None => verify::verify(&path, wal_dir.as_deref())?,
                };
                out.bytes(summary.as_bytes())
            }
        }
    }
}

/// Saves a backup to a file or an object, and returns the server's storage version.
async fn save_to(
    context: &Context,
    client: &Client,
    request: SnapshotRequest,
    bucket: &BucketFlags,
    file: &Path,
) -> Result<String, Failure> {
    let object = bucket.object(file)?;
    let acknowledged = if request.cored_allow_stale {
        None
    } else {
        Some(save::acknowledged(client, request).await?)
    };
    let save = async {
        match object {
            Some((to, name)) => {
                save::save_to_bucket(client, request, acknowledged, &to, &name).await
            }
            None => save::save(client, request, acknowledged, file).await,
        }
    };
    if !context.has_command_timeout() {
        return save.await;
    }
    let saved = tokio::time::timeout(client.settings().command_timeout, save).await;
    saved.map_err(|_| Failure::new(Code::Interrupted, "context deadline exceeded"))?
}

/// A caller who cannot log in without a quorum never gets the member's own advice.
async fn advise_survivor(client: &Client, failure: Failure) -> Failure {
    let settings = client.settings();
    let text = failure.to_string();
    if settings.credentials.is_none() || text.contains(WITHOUT_QUORUM) {
        return failure;
    }
    let seen = survey(client, &settings.endpoints, &[], 0).await;
    if seen.iter().any(ProbeResult::may_serve) || !seen.iter().any(ProbeResult::has_no_quorum) {
        return failure;
    }
    Failure::Command { code: failure.etcd_code(), text, advice: Some(WITHOUT_QUORUM.to_owned()) }
}

/// Of several endpoints, returns a client of the first whose member is up to date. Without a quorum
/// none is. With `allow_stale`, this then returns the one that has applied the most.
async fn choose_member(client: Client, name: Name, allow_stale: bool) -> Result<Client, Failure> {
    let endpoints = &client.settings().endpoints;
    if endpoints.len() == 1 {
        return Ok(client);
    }
    if name != Name::Coredctl {
        let text = "snapshot must be requested to one selected node, not multiple";
        return Err(Failure::bad_args(format!("{text} [{}]", endpoints.join(" "))));
    }
    let mut may_lag = false;
    for _ in endpoints {
        let member = client.session().await?;
        let confirmed = member.call(&MemberListRequest { linearizable: true });
        match tokio::time::timeout(client.settings().dial_timeout, confirmed).await {
            Ok(Ok(_)) => return Ok(member),
            // The download will report that.
            Ok(Err(error)) if error.is_rejection() => {}
            _ => may_lag = true,
        }
    }
    if may_lag && allow_stale {
        eprintln!(
            "Warning: no member confirms that it has a quorum, so the latest writes may be missing."
        );
        if let Some(endpoint) = most_applied(&client).await {
            return Ok(client.only(endpoint));
        }
    }
    Ok(client)
}

/// The first endpoint with the latest epoch and revision. A backup has only what its member has
/// applied, so unlike for `recover`, the rest of the member's history does not count.
async fn most_applied(client: &Client) -> Option<&String> {
    let settings = client.settings();
    let applied = async |endpoint| {
        let member = client.only(String::as_str(endpoint));
        let status = tokio::time::timeout(settings.dial_timeout, member.call(&StatusRequest {}));
        let status = status.await.ok()?.ok()?;
        Some((status.header?, status.cored_incarnation, endpoint))
    };
    let mut found: Vec<_> =
        all(settings.endpoints.iter().map(applied)).await.into_iter().flatten().collect();
    // A command uses the cluster of its first endpoint that responds. Another incarnation has the
    // same cluster ID, and its terms say nothing about this one's data.
    let (first, first_incarnation, _) = *found.first()?;
    found.retain(|(header, incarnation, _)| {
        header.cluster_id == first.cluster_id && *incarnation == first_incarnation
    });
    let best =
        found.into_iter().rev().max_by_key(|(header, ..)| (header.raft_term, header.revision));
    best.map(|(.., endpoint)| endpoint)
}

/// Creates a data directory from a backup.
#[derive(Args, Debug)]
pub struct Restore {
    /// The backup file, or its s3:// URL.
    #[arg(required_unless_present = "archive")]
    file: Option<PathBuf>,
    #[command(flatten)]
    source: Source,
    /// The directory to create [default: NAME.etcd].
    #[arg(long)]
    data_dir: Option<String>,
    /// The member's name.
    #[arg(long)]
    name: Option<String>,
    /// The members of the new cluster, as name=URL,…
    #[arg(long)]
    initial_cluster: Option<String>,
    /// A token that distinguishes clusters with the same members.
    #[arg(long)]
    initial_cluster_token: Option<String>,
    /// The peer URLs to advertise.
    #[arg(long)]
    initial_advertise_peer_urls: Option<String>,
    /// Number of lanes. It cannot be changed later.
    #[arg(long)]
    lanes: Option<String>,
    /// Accepted for compatibility with etcdutl; has no effect.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// What to restore, except for the backup file, which is the argument `file` of the command.
#[derive(Args, Clone, Debug)]
pub struct Source {
    /// Restore from the directory or s3:// URL of `coredctl archive` instead of a backup file.
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    pub archive: Option<PathBuf>,
    /// The subdirectory of the archive to restore, if it has several. `archive list` shows them.
    #[arg(long, value_name = "NAME", requires = "archive", conflicts_with = "file")]
    incarnation: Option<String>,
    /// If the point cannot be restored, restore the latest one before it, and say what is missing.
    #[arg(long, requires = "archive", conflicts_with = "file")]
    salvage: bool,
    /// Restore the archive to this time, such as 2026-12-24T02:15:00Z [default: latest].
    #[arg(long, value_parser = time_ms, value_name = "TIME", requires = "archive")]
    #[arg(conflicts_with = "file")]
    at: Option<i64>,
    /// Restore the archive to this revision.
    #[arg(long, requires = "archive", conflicts_with_all = ["at", "file"])]
    revision: Option<i64>,
    #[command(flatten)]
    pub options: restore::Options,
    #[command(flatten)]
    bucket: BucketFlags,
}

impl Source {
    pub fn has_options(&self) -> bool {
        self.options != restore::Options::default() || self.bucket != BucketFlags::default()
    }

    /// Whether no flag says what becomes of the revision.
    fn takes_revision_from_clock(&self) -> bool {
        let options = &self.options;
        !options.keep_revision
            && options.bump_to.is_none()
            && options.bump_revision == 0
            && !options.mark_compacted
    }
}

impl Restore {
    async fn run(&self, config: &Config, name: Name) -> Result<String, Failure> {
        let mut source = self.source.clone();
        if source.takes_revision_from_clock() {
            if name != Name::Coredctl && source.archive.is_none() {
                source.options.keep_revision = true;
            } else if config.initial_cluster.len() > 1 {
                return Err(new_revision::must_be_chosen());
            }
        }
        source.restore(self.file.as_deref(), config, name).await
    }

    fn config(&self) -> Result<Config, Failure> {
        config_of(self.server_flags())
    }

    fn how_to_start(&self, config: &Config) -> String {
        let mut flags = self.server_flags();
        if self.initial_advertise_peer_urls.is_some() {
            let mut urls = config.advertise_peer_urls.clone();
            for url in &mut urls {
                // A server cannot listen on a host name.
                if url.address().is_none() && !url.is_local() {
                    url.host = "0.0.0.0".to_owned();
                }
            }
            flags.push(format!("--listen-peer-urls={}", Url::join(&urls)));
        }
        let flags: String = flags.iter().map(|flag| format!(" {}", shell_word(flag))).collect();
        format!("Start it, with any flags for client URLs and TLS that you need:\n  cored{flags}")
    }

    fn server_flags(&self) -> Vec<String> {
        let flags = [
            ("name", &self.name),
            ("data-dir", &self.data_dir),
            ("wal-dir", &self.source.options.wal_dir),
            ("initial-cluster", &self.initial_cluster),
            ("initial-cluster-token", &self.initial_cluster_token),
            ("initial-advertise-peer-urls", &self.initial_advertise_peer_urls),
            ("lanes", &self.lanes),
        ];
        let flag = |(name, value): (&str, &Option<String>)| {
            value.as_ref().map(|value| format!("--{name}={value}"))
        };
        flags.into_iter().filter_map(flag).collect()
    }
}

fn shell_word(text: &str) -> String {
    if text.chars().all(|c| c.is_alphanumeric() || "-_=,.:/".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Uses the server's flag parser, to get the same defaults and errors.
pub fn config_of(flags: Vec<String>) -> Result<Config, Failure> {
    match cored_config::read(flags, [], cored_os::cpus().len()) {
        Ok((config, _)) => Ok(config),
        Err(EarlyExit::Print(text) | EarlyExit::Usage(text)) => {
            Err(Failure::bad_args(text.trim_end()))
        }
        Err(EarlyExit::Invalid(error)) => Err(Failure::bad_args(error.to_string())),
    }
}

impl Source {
    /// Creates the data directory of `config` from `file` or the archive, and describes the result.
    pub async fn restore(
        &self,
        file: Option<&Path>,
        config: &Config,
        name: Name,
    ) -> Result<String, Failure> {
        let stage = restore::begin(config, &self.options)?;
        let target = match (self.at, self.revision) {
            (Some(time_ms), _) => RestoreTarget::Time(time_ms),
            (_, Some(revision)) => RestoreTarget::Revision(revision),
            (None, None) => RestoreTarget::End,
        };
        let mut point = None;
        let mut highest_revision = 0;
        let backup;
        let file = if let Some(archive) = &self.archive {
            let incarnation = self.incarnation.as_deref();
            let choice = Choice { incarnation, target, salvage: self.salvage };
            let found = archive::find(archive, &self.bucket, choice).await?;
            highest_revision = found.highest_revision;
            point = Some(found.point);
            &point.as_ref().expect("it was just set").snapshot
        } else {
            backup = self.bucket.open_backup(file.expect("clap requires one or --archive")).await?;
            &backup
        };
        let mut options = self.options.clone();
        if self.takes_revision_from_clock() {
            options.bump_to = Some(new_revision::of_clock()?);
        }
        if let Some(revision) = options.bump_to {
            new_revision::bump(highest_revision, revision)?;
        } else if let Some(point) = &point
            && options.bump_revision > 0
        {
            let revision = point.revision.saturating_add_unsigned(options.bump_revision);
            new_revision::bump(highest_revision, revision)?;
        }
        let restored = restore::restore(file, point.as_ref(), stage.config(), &options)?;
        stage.commit()?;
        // etcdutl does the same silently.
        if options.keep_revision && name == Name::Coredctl {
            eprintln!("Warning: later revisions will be used again: {REUSE_RISK}.");
        }
        // Only a warning, because the member often has another limit than this command.
        let needed = cored_disk::sizing::memory_to_write(restored.index_bytes);
        let limit = cored_os::memory_bytes();
        if needed > limit {
            eprintln!(
                "Warning: the member needs {needed} bytes of memory to accept writes, and this \
                 command has {limit}."
            );
        }
        let cluster = restored.cluster;
        let member = restored.member;
        let at = match (point.map(|it| it.revision), options.bump_to, options.bump_revision) {
            (None, None, _) => String::new(),
            (None, Some(to), _) => format!("revision raised to {to}, "),
            (Some(revision), Some(to), _) => format!("revision {revision}, raised to {to}, "),
            (Some(revision), None, 0) => format!("revision {revision}, "),
            (Some(revision), None, by) => format!("revision {revision}, raised by {by}, "),
        };
        let auth = if restored.is_auth_enabled { "enabled" } else { "disabled" };
        Ok(format!("{at}cluster {cluster:x}, member {member:x}, authentication {auth}"))
    }
}

fn time_ms(text: &str) -> Result<i64, String> {
    let time: Timestamp = text.parse().map_err(|_| {
        "expected a date, a time and a zone, such as 2026-12-24T02:15Z or 2026-12-24T03:15:00+01:00"
    })?;
    Ok(time.as_millisecond())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iso_8601_times_are_parsed() {
        let times = [
            ("1970-01-01T00:00:00Z", Some(0)),
            ("2000-02-29T00:00:00.25Z", Some(951_782_400_250)),
            ("2026-12-23T22:15:00-04:00", Some(1_798_078_500_000)),
            ("2026-12-24T03:15:00+0100", Some(1_798_078_500_000)),
            ("2026-12-24T03:15+01", Some(1_798_078_500_000)),
            ("2026-12-24T02:15Z", Some(1_798_078_500_000)),
            ("2026-12-24 02:15:00z", Some(1_798_078_500_000)),
            ("2026-12-24T02:15:00,250000000+00:00", Some(1_798_078_500_250)),
            ("20261224T021500Z", Some(1_798_078_500_000)),
            ("2026-02-30T02:15Z", None),
            ("2026-12-24", None),
            ("2026-12-24T02:15:00", None),
            ("2026-12-24T02:15:00é", None),
        ];
        for (text, ms) in times {
            assert_eq!(time_ms(text).ok(), ms, "{text}");
        }
    }
}
