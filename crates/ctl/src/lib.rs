//! `coredctl`, the command-line tool: a superset of etcdctl and etcdutl. Invoked as `etcdctl` or
//! `etcdutl`, it reproduces their output exactly.
//!
//! **Invariant.** It reaches running members only through their API, and starting ones through
//! their peer port. **It must not know** about the server's API layer or drive loop.
//!
//! ```text
//! args, flags        the command line; unused rejects the flags that a command would ignore
//! stdin, words       the lines of standard input, and the commands in them
//! print, readable    output in etcdctl's formats, and human-readable output
//! kv, txn, watch     key commands; paging and history read large ranges and old versions
//! revert             undoes changes from the history
//! event              helpers for watch events
//! lease, lock        commands that hold or grant a lease; renewal keeps it alive
//! member, endpoint, cluster, users, limit, mirror, check
//! load, report       diagnostics; metrics parses /metrics, and links shows who reaches whom
//! init               creates a cluster of waiting members
//! recover            after the loss of a majority
//! new_revision       the revision after a restore or a recovery
//! probe, survey      what commands know about a member that seems down
//! space              storage use by key prefix
//! follow             standby status and takeover
//! archive            continuous backup
//! bucket, progress   buckets and directories, for archives and backups
//! snapshot           backup commands; only save needs a running member
//!                    save, status, restore, verify
//!                    file  shared handling of backup files
//! reconnect          how long-running commands outlast an outage
//! failure            errors and exit codes
//! terminal, process  password prompts; signals and child processes
//! ```

/// Takes the place of the standard macro in all modules, because a message may quote a server, a file or
/// another client. It escapes control characters.
macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($message:tt)+) => {
        std::eprintln!("{}", cored_config::escape::lines(&format!($($message)+)))
    };
}

mod failure;
mod file;

mod args;
mod event;
mod flags;
mod metrics;
mod new_revision;
mod paging;
mod print;
mod probe;
mod process;
mod progress;
mod proxy;
mod readable;
mod reconnect;
mod renewal;
mod stdin;
mod survey;
mod terminal;
mod unused;
mod words;

mod archive;
mod bucket;
mod check;
mod cluster;
mod endpoint;
mod follow;
mod history;
mod kv;
mod lease;
mod limit;
mod links;
mod load;
mod lock;
mod member;
mod mirror;
mod recover;
mod report;
mod revert;
mod source;
mod space;
mod txn;
mod users;
mod watch;

mod init;
mod restore;
mod roster;
mod save;
mod snapshot;
mod status;
mod verify;

#[cfg(test)]
mod tests;

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args as _, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
use cored_client as client;
use cored_config::{ETCD_VERSION, go};
use cored_disk::backup::{self, bbolt, etcd, native};

use args::Name;
use failure::{Code, Failure};
use flags::{Context, Flags};
use print::Outcome;

/// Command-line client for cored and etcd. Also creates, verifies and restores backups.
#[derive(Parser)]
#[command(name = "coredctl", version, infer_subcommands = true, args_override_self = true)]
struct CommandLine {
    #[command(flatten)]
    flags: Flags,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Get(kv::Get),
    Put(kv::Put),
    Del(kv::Del),
    Txn(txn::Txn),
    Watch(watch::Watch),
    Compaction(kv::Compaction),
    History(history::History),
    Diff(history::Diff),
    Revert(revert::Revert),
    Space(space::Space),
    Hot(load::Hot),
    Slow(load::Slow),
    Status(report::status::Status),
    Report(report::Report),
    Recover(recover::Recover),
    #[command(subcommand)]
    Follow(follow::Follow),
    #[command(subcommand)]
    Lease(lease::Lease),
    Lock(lock::Lock),
    Elect(lock::Elect),
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    Endpoint(endpoint::Endpoint),
    #[command(subcommand)]
    Cluster(init::Cluster),
    #[command(subcommand)]
    Member(member::Members),
    MoveLeader(cluster::MoveLeader),
    #[command(subcommand)]
    Alarm(cluster::Alarm),
    Defrag(endpoint::Defrag),
    #[command(subcommand)]
    Downgrade(cluster::Downgrade),
    #[command(subcommand)]
    Auth(users::Auth),
    #[command(subcommand)]
    User(users::User),
    #[command(subcommand)]
    Role(users::Role),
    #[command(subcommand)]
    Limit(limit::LimitCommand),
    MakeMirror(Box<mirror::MakeMirror>),
    Archive(archive::Archive),
    #[command(subcommand)]
    Check(check::Check),
    /// Prints a shell completion script.
    Completion {
        /// The shell: bash, zsh, fish, powershell or elvish.
        #[arg(value_name = "SHELL")]
        words: Vec<String>,
    },
    /// Shows the global options.
    Options,
    /// Shows the version.
    Version,
}

impl Command {
    /// Whether etcdctl lacks this command, so that no script relies on the bytes of its text.
    fn prints_for_people(&self) -> bool {
        matches!(
            self,
            Command::Archive(_)
                | Command::Cluster(_)
                | Command::Follow(_)
                | Command::Hot(_)
                | Command::Limit(_)
                | Command::Recover(_)
                | Command::Report(_)
                | Command::Slow(_)
                | Command::Space(_)
                | Command::Status(_)
        )
    }
}

pub fn main() -> ExitCode {
    if let Some(code) = lock::run_guard() {
        return code;
    }
    let name = Name::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let done = runtime.map_err(Failure::Io).and_then(|runtime| {
        let tasks = tokio::task::LocalSet::new();
        let done = runtime.block_on(tasks.run_until(run(name)));
        // Do not wait for a child command that is still running.
        runtime.shutdown_background();
        done
    });
    let failure = match done {
        Ok(()) => return ExitCode::SUCCESS,
        // Stdout was closed, for example by `head`. Shells report the same code when SIGPIPE kills
        // etcdctl.
        Err(Failure::Io(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            return ExitCode::from(141);
        }
        Err(failure) => failure,
    };
    let text = failure.to_string();
    if !text.is_empty() {
        eprintln!("Error: {text}");
    }
    if let Some(advice) = failure.advice()
        && name == Name::Coredctl
    {
        eprintln!("{advice}");
    }
    ExitCode::from(match name {
        Name::Coredctl => failure.code(),
        Name::Etcdctl | Name::Etcdutl => failure.etcd_code(),
    })
}

async fn run(name: Name) -> Outcome {
    let Some((CommandLine { flags, command }, matches)) = parse(name)? else { return Ok(()) };
    let mut context = Context::new(flags, name != Name::Coredctl)?;
    unused::check(&matches, &context.out)?;
    // etcdutl reads no variables.
    if name != Name::Etcdutl {
        unused::warn_of_variables();
    }
    // These are usually started together with their servers.
    context.waits_for_start |=
        matches!(command, Command::Archive(_) | Command::Cluster(_) | Command::MakeMirror(_));
    // A standby serves these itself, and must do so while its source is down.
    context.logs_in_at_standby = matches!(
        command,
        Command::Follow(_)
            | Command::Snapshot(_)
            | Command::Member(_)
            | Command::MoveLeader(_)
            | Command::Endpoint(_)
            | Command::Defrag(_)
            | Command::Limit(_)
            | Command::Status(_)
            | Command::Report(_)
            | Command::Hot(_)
            | Command::Slow(_)
    );
    if command.prints_for_people() {
        context.out.escape_always();
    }
    let out = context.out.clone();
    let done = execute(command, context, name).await;
    // Flush even on failure, so that earlier output is not lost.
    out.flush()?;
    done
}

/// Parses the command line. Returns `None` after printing help or the version.
fn parse(name: Name) -> Result<Option<(CommandLine, ArgMatches)>, Failure> {
    let command = CommandLine::command().name(name.text()).bin_name(name.text());
    let mut command = unused::with_repetitions(command);
    // Accept `--flag=false` only if an argument has a `=`, because it clutters the help output.
    if std::env::args_os().any(|word| word.as_encoded_bytes().contains(&b'=')) {
        command = flags::with_values(command);
    }
    let parsed = command.try_get_matches_from_mut(std::env::args_os());
    if let Ok(matches) = &parsed {
        args::reject_control_characters(&command, matches)?;
    }
    match parsed.and_then(|matches| Ok((CommandLine::from_arg_matches(&matches)?, matches))) {
        Ok(line) => Ok(Some(line)),
        Err(error) => match error.kind() {
            ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                write!(io::stdout(), "{}", error.render())?;
                Ok(None)
            }
            _ => Err(args::failure(&error)),
        },
    }
}

async fn execute(command: Command, context: Context, name: Name) -> Outcome {
    let out = &context.out;
    match command {
        Command::Get(get) => get.run(context).await,
        Command::Put(put) => put.run(context).await,
        Command::Del(del) => del.run(context).await,
        Command::Txn(txn) => txn.run(context).await,
        Command::Watch(watch) => watch.run(context).await,
        Command::Compaction(compaction) => compaction.run(context).await,
        Command::History(history) => history.run(context).await,
        Command::Diff(diff) => diff.run(context).await,
        Command::Revert(revert) => revert.run(context).await,
        Command::Space(space) => space.run(context).await,
        Command::Hot(hot) => hot.run(context).await,
        Command::Slow(slow) => slow.run(context).await,
        Command::Status(status) => status.run(context).await,
        Command::Report(report) => report.run(context).await,
        Command::Recover(recover) => recover.run(context).await,
        Command::Follow(follow) => follow.run(context).await,
        Command::Lease(lease) => lease.run(context).await,
        Command::Lock(lock) => lock.run(context).await,
        Command::Elect(elect) => elect.run(context).await,
        Command::Snapshot(snapshot) => snapshot.run(context, name).await,
        Command::Endpoint(endpoint) => endpoint.run(context).await,
        Command::Cluster(cluster) => cluster.run(context, name).await,
        Command::Member(members) => members.run(context).await,
        Command::MoveLeader(mover) => mover.run(context).await,
        Command::Alarm(alarm) => alarm.run(context).await,
        Command::Defrag(defrag) => defrag.run(context).await,
        Command::Downgrade(downgrade) => downgrade.run(context).await,
        Command::Auth(auth) => auth.run(context).await,
        Command::User(user) => user.run(context).await,
        Command::Role(role) => role.run(context).await,
        Command::Limit(limit) => limit.run(context).await,
        Command::MakeMirror(mirror) => mirror.run(context).await,
        Command::Archive(archive) => archive.run(context).await,
        Command::Check(check) => check.run(context).await,
        Command::Completion { words } => {
            let [word] = &words[..] else {
                let text = format!("accepts 1 arg(s), received {}", words.len());
                return Err(Failure::new(Code::Error, text));
            };
            let shell: Shell = word.parse().map_err(|_| {
                let word = go::quoted(word);
                let name = name.text();
                let text = format!("invalid argument {word} for \"{name} completion\"");
                Failure::new(Code::Error, text)
            })?;
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut CommandLine::command(), name.text(), &mut script);
            out.bytes(&script)
        }
        Command::Options => {
            let mut options = Flags::augment_args(clap::Command::new(name.text()));
            let text = options.render_long_help();
            out.line(format_args!("The following options can be passed to any command:\n\n{text}"))
        }
        Command::Version => {
            let version = match name {
                Name::Coredctl => env!("CARGO_PKG_VERSION"),
                Name::Etcdctl | Name::Etcdutl => ETCD_VERSION,
            };
            out.line(format_args!("{} version: {version}", name.text()))?;
            let (api, _) = ETCD_VERSION.rsplit_once('.').expect("it has three parts");
            out.line(format_args!("API version: {api}"))
        }
    }
}
