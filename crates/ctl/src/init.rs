//! `cluster init`: creates the cluster of members that wait with `--membership auto` (R18).
//!
//! This command decides nothing. It sends the same request to each member in turn, until all of them
//! have seen an election. A member that asks for the data gets a directory that was restored for it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_peer::{InitCall, InitData, InitError, InitReply, PeerState};
use cored_proto::etcdserverpb::{Member, MemberListRequest};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::Name;
use crate::bucket::Cache;
use crate::client::Client;
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::Outcome;
use crate::snapshot::{Source, config_of};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates a cluster.
#[derive(Subcommand, Debug)]
pub enum Cluster {
    /// Creates the cluster of members that wait with `--membership auto`, unless it exists.
    ///
    /// All members must be running and empty. If their peer URLs use TLS, --cert must be a peer
    /// certificate. A backup or an archive is restored in $TMPDIR or /var/tmp, and then uploaded.
    Init(Box<Init>),
}

#[derive(Args, Debug)]
#[command(mut_arg("wal_dir", |flag| flag.hide(true)))]
pub struct Init {
    /// Start from this backup file or s3:// URL, instead of empty.
    #[arg(long = "backup", value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    source: Source,
    /// The peer URL of any member [default: that of the first of --endpoints].
    #[arg(long, value_name = "URL")]
    peer_url: Option<String>,
}

impl Cluster {
    pub async fn run(self, context: Context, name: Name) -> Outcome {
        let Cluster::Init(init) = self;
        let has_backup = init.file.is_some() || init.source.archive.is_some();
        if init.source.options.wal_dir.is_some() {
            return Err(Failure::bad_args("--wal-dir is a flag of the members"));
        }
        if !has_backup && init.source.has_options() {
            return Err(Failure::bad_args("the options of a restore need --backup or --archive"));
        }
        let client = context.client()?;
        let mut tls = Tls::default();
        if let Some(files) = client.settings().tls.clone() {
            tls.pair = files.pair;
            tls.trusted_ca_file = files.trusted_ca_file;
            // Members with `--peer-auto-tls` do not verify each other either.
            tls.auto = files.skips_verification;
        }
        let mut run = Run {
            data: if has_backup { InitData::Offered } else { InitData::Nothing },
            has_timeout: context.has_command_timeout(),
            since: Instant::now(),
            init: *init,
            client,
            tls,
            name,
            members: Vec::new(),
            restored: None,
            progress: Progress::None,
            shown: String::new(),
        };
        let exists = run.until_cluster_exists().await?;
        let text = match (run.progress, run.restored) {
            (Progress::Created(_), Some(restored)) => {
                format!("Created the cluster: {}", restored.text)
            }
            (Progress::Created(_), None) => "Created an empty cluster.".to_owned(),
            (Progress::Begun, _) => {
                "The cluster exists now, with the data of an earlier command.".to_owned()
            }
            (Progress::None, _) => {
                format!("The cluster exists already, and is unchanged: {exists}.")
            }
        };
        context.out.line(text)
    }
}

struct Run {
    init: Init,
    client: Client,
    tls: Tls,
    name: Name,
    /// Whether `--command-timeout` was given. Otherwise it applies only until a member has begun,
    /// because the others may then be copying its data.
    has_timeout: bool,
    /// The start of the timeout. The time that restoring takes does not count.
    since: Instant,
    /// As the members list them, once one has responded.
    members: Vec<Member>,
    data: InitData,
    restored: Option<Restored>,
    progress: Progress,
    /// The last reason for waiting that was printed.
    shown: String,
}

/// A data directory for the member that creates the cluster.
struct Restored {
    directory: Cache,
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    None,
    /// Some command has created the cluster, which has seen no election yet.
    Begun,
    /// This command has, with this cluster ID.
    Created(u64),
}

/// What one member has said.
enum Step {
    Exists(String),
    Pending(String),
    /// This member needs only time, which does not count toward the timeout.
    Starting(String),
    Continue,
}

impl Run {
    /// Returns a sentence on how it is known to exist.
    async fn until_cluster_exists(&mut self) -> Result<String, Failure> {
        if let Some(url) = self.init.peer_url.clone() {
            self.members.push(Member {
                name: url.clone(),
                peer_ur_ls: vec![url],
                ..<_>::default()
            });
        }
        loop {
            let mut steps = Vec::new();
            if self.members.is_empty() {
                steps = self.ask_endpoints().await?;
            } else {
                for member in self.members.clone() {
                    steps.push(self.ask(&member).await?);
                }
            }
            // A new cluster tolerates a failure only once all members have their places.
            let is_complete = steps.iter().all(|step| matches!(step, Step::Exists(_)));
            let can_end = is_complete || self.progress == Progress::None;
            let mut reasons = Vec::new();
            for step in steps {
                let reason = match step {
                    Step::Exists(text) if can_end => return Ok(text),
                    Step::Exists(_) | Step::Continue => continue,
                    Step::Pending(text) => text,
                    Step::Starting(name) => {
                        self.since = Instant::now();
                        format!("{name} is starting")
                    }
                };
                if !reasons.contains(&reason) {
                    reasons.push(reason);
                }
            }
            self.wait(reasons.join("; ")).await?;
        }
    }

    /// Takes one endpoint for the only known member, once all have responded and none has a cluster.
    ///
    /// That member asks only those in its own flags, which may be outdated. So all endpoints must be
    /// empty and have the same flags, unless one has begun already.
    async fn ask_endpoints(&mut self) -> Result<Vec<Step>, Failure> {
        let endpoints = &self.client.settings().endpoints;
        let found = cored_follow::all(endpoints.iter().map(|it| self.find_member(it))).await;
        let (members, steps): (Vec<_>, Vec<_>) = found.into_iter().partition(Result::is_ok);
        if !steps.is_empty() {
            return Ok(steps.into_iter().filter_map(Result::err).collect());
        }
        let members: Vec<_> = members.into_iter().flatten().collect();
        let has_begun =
            |(_, state): &&(Member, PeerState)| matches!(state, PeerState::Early { .. });
        let (first, first_state) = members.iter().find(has_begun).unwrap_or(&members[0]);
        for (Member { name, .. }, state) in &members {
            match (first_state, state) {
                (PeerState::Early { .. }, _) => {}
                (PeerState::Empty { cluster: a, .. }, PeerState::Empty { cluster: b, .. }) => {
                    if a != b {
                        let flags = "--initial-cluster or --initial-cluster-token";
                        return Err(self
                            .failure(&format!("{name} has another {flags} than {}", first.name)));
                    }
                }
                _ => return Err(self.failure(&format!("{name} has files of an earlier member"))),
            }
        }
        self.members = vec![first.clone()];
        self.since = Instant::now();
        Ok(Vec::new())
    }

    async fn find_member(&self, endpoint: &str) -> Result<(Member, PeerState), Step> {
        let client = self.client.only(endpoint);
        let within = client.settings().dial_timeout;
        let page = match timeout(within, client.page(cored_conditions::PATH)).await {
            Ok(page) => page.map_err(|error| error.to_string()),
            Err(_) => Err(format!("timed out after {within:?}")),
        };
        let page =
            page.map_err(|it| Step::Pending(format!("{endpoint} does not respond ({it})")))?;
        let body: Value = serde_json::from_str(&page.body).unwrap_or_default();
        let peer_ur_ls: Vec<String> =
            serde_json::from_value(body["peer_urls"].clone()).unwrap_or_default();
        let why = match self.peer_state(&peer_ur_ls) {
            _ if peer_ur_ls.is_empty() => format!("{endpoint} does not tell its peer URL"),
            PeerState::Unknown(why) if peer_ur_ls[0].starts_with("https:") => {
                format!("the peer port of {endpoint}, which needs a peer certificate, {why}")
            }
            PeerState::Unknown(why) => format!("the peer port of {endpoint} {why}"),
            PeerState::Member { cluster } => {
                return Err(Step::Exists(format!("{endpoint} is in cluster {cluster:x}")));
            }
            PeerState::Starting => return Err(Step::Starting(endpoint.to_owned())),
            state => {
                return Ok((
                    Member { name: endpoint.to_owned(), peer_ur_ls, ..<_>::default() },
                    state,
                ));
            }
        };
        // A cluster that serves needs no access to its peer ports, and may run an earlier release.
        let request = MemberListRequest { linearizable: true };
        match timeout(within, client.probe(&request)).await {
            Ok(Ok(_)) => Err(Step::Exists(format!("{endpoint} serves clients"))),
            _ => Err(Step::Pending(why)),
        }
    }

    fn peer_state(&self, urls: &[String]) -> PeerState {
        cored_peer::fetch_peer_state(urls, &self.tls, Timeouts::default())
    }

    async fn ask(&mut self, member: &Member) -> Result<Step, Failure> {
        let name = &member.name;
        match self.peer_state(&member.peer_ur_ls) {
            PeerState::Member { cluster } => {
                if matches!(self.progress, Progress::Created(created) if created != cluster) {
                    return Err(Failure::Rejected(format!(
                        "{name} has turned out to be in cluster {cluster:x}. To keep that one, \
                         delete the data of the members that this command has filled"
                    )));
                }
                return Ok(Step::Exists(format!("{name} is in cluster {cluster:x}")));
            }
            PeerState::Early { info, .. } => {
                self.progress = self.progress.max(Progress::Begun);
                self.members = info.configuration.members;
                return Ok(Step::Continue);
            }
            PeerState::Starting => return Ok(Step::Starting(name.clone())),
            PeerState::Unknown(why) => return Ok(Step::Pending(format!("{name} {why}"))),
            PeerState::Empty { .. } | PeerState::Used => {}
        }
        match self.request(member) {
            Err(error) => return Ok(Step::Pending(format!("{name} has not replied ({error})"))),
            // The next round shows whether that is the new cluster.
            Ok(InitReply::Failed(InitError::Exists(_))) if self.progress != Progress::None => {
                return Ok(Step::Pending(format!("{name} has yet to be admitted")));
            }
            Ok(InitReply::Failed(InitError::Exists(text))) => return Ok(Step::Exists(text)),
            Ok(InitReply::Failed(InitError::Pending(text))) => return Ok(Step::Pending(text)),
            Ok(InitReply::Failed(InitError::Rejected(text))) => return Err(self.failure(&text)),
            Ok(InitReply::Created { cluster }) => self.progress = Progress::Created(cluster),
            Ok(InitReply::Joined) => self.progress = self.progress.max(Progress::Begun),
            Ok(InitReply::Busy) => self.since = Instant::now(),
            Ok(InitReply::NeedsData { name, token, lanes }) => {
                self.restored = Some(self.restore(&name, &token, lanes).await?);
                self.data = InitData::Ready;
                self.since = Instant::now();
            }
        }
        Ok(Step::Continue)
    }

    fn request(&mut self, member: &Member) -> std::io::Result<InitReply> {
        let mut call = InitCall::start(&member.peer_ur_ls, &self.tls, self.data)?;
        self.members.clone_from(&call.members);
        let reply = call.reply()?;
        let (InitReply::NeedsData { .. }, Some(restored)) = (&reply, &self.restored) else {
            return Ok(reply);
        };
        cored_disk::upload::send(restored.directory.path(), &mut call.connection)?;
        self.since = Instant::now();
        call.reply()
    }

    async fn restore(
        &self,
        name: &str,
        token: &str,
        lanes: Option<u16>,
    ) -> Result<Restored, Failure> {
        let directory = Cache::create()?;
        let mut flags = vec![
            format!("--name={name}"),
            format!("--data-dir={}", directory.path().display()),
            format!("--initial-cluster-token={token}"),
        ];
        flags.extend(lanes.map(|lanes| format!("--lanes={lanes}")));
        let mut entries = Vec::new();
        for member in &self.members {
            entries.extend(member.peer_ur_ls.iter().map(|url| format!("{}={url}", member.name)));
            if member.name == name {
                flags
                    .push(format!("--initial-advertise-peer-urls={}", member.peer_ur_ls.join(",")));
            }
        }
        flags.push(format!("--initial-cluster={}", entries.join(",")));
        let Init { file, source, .. } = &self.init;
        let text = source.restore(file.as_deref(), &config_of(flags)?, self.name).await?;
        Ok(Restored { directory, text })
    }

    async fn wait(&mut self, reason: String) -> Outcome {
        let can_time_out = self.has_timeout || self.progress == Progress::None;
        if can_time_out && self.since.elapsed() >= self.client.settings().command_timeout {
            let reason = if reason.is_empty() { "there was no election" } else { &reason };
            return Err(self.failure(reason));
        }
        if !reason.is_empty() && reason != self.shown {
            eprintln!("Waiting: {reason}.");
            self.shown = reason;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    fn failure(&self, reason: &str) -> Failure {
        Failure::Rejected(match self.progress {
            Progress::None => format!("cannot create the cluster: {reason}"),
            _ => format!("the cluster is incomplete until this command is repeated: {reason}"),
        })
    }
}
