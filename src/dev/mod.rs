//! `cored dev`: runs a local cluster for experimenting. Each member is a separate process, as in
//! production, and exits when this process does.

mod secure;

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use cored_config::VERSION;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use crate::process::{port, signals};
use secure::Secrets;

/// Parent of temporary data directories. Not `/tmp`, which may be a tmpfs.
const TEMPORARY: &str = "/var/tmp";

const MEMBERS_MAX: u16 = 5;

/// Delay before restarting a member that exited: long enough to observe that the others keep
/// serving.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// The log message that signals a member's readiness.
const READY: &str = "ready to serve client requests";

/// Runs a cluster on this machine until Ctrl-C.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// The number of members, at most 5.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(MEMBERS_MAX)))]
    members: u16,
    /// The directory for their data and logs [default: a temporary one that is deleted at the end].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Use TLS for clients and peers, and enable authentication. Prints how to connect.
    #[arg(long)]
    secure: bool,
}

/// What stays the same when a member restarts.
struct Cluster<'a> {
    path: &'a Path,
    is_persistent: bool,
    /// By the member's index.
    ports: Vec<Ports>,
    secrets: Option<Secrets>,
}

impl Cluster<'_> {
    fn url(&self, port: u16) -> String {
        let scheme = if self.secrets.is_some() { "https" } else { "http" };
        format!("{scheme}://localhost:{port}")
    }

    fn client_urls(&self) -> Vec<String> {
        self.ports.iter().map(|ports| self.url(ports.client)).collect()
    }

    /// The value of `--initial-cluster`.
    fn initial_cluster(&self) -> String {
        let mut members = Vec::new();
        for (index, Ports { peer, .. }) in self.ports.iter().enumerate() {
            members.push(format!("{}={}", member_name(index), self.url(*peer)));
        }
        members.join(",")
    }

    /// Quotes the member's last log line, because a temporary directory's logs are deleted on exit.
    fn start_error(&self, name: &str, status: ExitStatus, last_line: &str) -> io::Error {
        let fields: serde_json::Value = serde_json::from_str(last_line).unwrap_or_default();
        let error = fields["error"].as_str().unwrap_or(last_line);
        let mut message = format!("{name} cannot start ({status}): {error}");
        if self.is_persistent {
            message += &format!("; see {}", log(self.path, name).display());
        }
        io::Error::other(message)
    }
}

enum Event {
    Ready(usize),
    /// The member has exited, and this was the last line of its log.
    Ended(usize, String),
    Restart(usize),
    /// This process received a signal: all members stop.
    Signal,
}

struct Member {
    name: String,
    process: Child,
}

/// Runs a cluster until a signal arrives. Must be called before the process starts any threads.
pub fn run(options: &Options) -> io::Result<()> {
    signals::block();
    // Otherwise, a closed terminal would leave the temporary directory and its keys behind.
    signals::terminate_on_hangup()?;
    if let Some(path) = &options.data_dir {
        fs::create_dir_all(path).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot create {}: {error}", path.display()))
        })?;
        check_size(path, options.members)?;
        return supervise(options, path);
    }
    // If the name were predictable, another user could create the directory first, and put
    // certificates of their own into it.
    let private = Permissions::from_mode(0o700);
    let temporary =
        tempfile::Builder::new().prefix("cored-dev-").permissions(private).tempdir_in(TEMPORARY)?;
    supervise(options, temporary.path())?;
    temporary.close()
}

/// Rejects a directory that was created for another number of members. Fewer members may have no
/// quorum, and further ones would not belong to the cluster.
fn check_size(path: &Path, members: u16) -> io::Result<()> {
    // The log counts too, because the user may have deleted a member's data as an experiment.
    let has_run = |number: &u16| {
        let name = member_name(usize::from(number - 1));
        path.join(&name).exists() || log(path, &name).exists()
    };
    match (1..=MEMBERS_MAX).rfind(has_run) {
        Some(earlier) if earlier != members => Err(io::Error::other(format!(
            "{} was created with --members {earlier}; run it with that flag, or choose another \
             --data-dir",
            path.display()
        ))),
        _ => Ok(()),
    }
}

fn supervise(options: &Options, path: &Path) -> io::Result<()> {
    let (events, received) = mpsc::channel();
    let signalled = events.clone();
    signals::watch(move |_| drop(signalled.send(Event::Signal)))?;
    let cluster = Cluster {
        path,
        is_persistent: options.data_dir.is_some(),
        ports: choose_ports(options)?,
        secrets: Secrets::open(path, options.secure, path.join(member_name(0)).try_exists()?)?,
    };
    let start = |at: usize| start(&cluster, at, &events);
    let mut members = (0..cluster.ports.len()).map(start).collect::<io::Result<Vec<Member>>>()?;

    let mut running = members.len();
    let mut waited_for = (0..members.len()).collect::<BTreeSet<_>>();
    let mut has_greeted = false;
    let mut stops = false;
    while running > 0 || !stops {
        match received.recv().expect("this function has a sender") {
            Event::Ready(_) if stops => {}
            Event::Ready(at) => {
                waited_for.remove(&at);
                if waited_for.is_empty() && !has_greeted {
                    has_greeted = true;
                    if let Some(secrets) = &cluster.secrets
                        && let Err(error) = secrets.enable_authentication(cluster.client_urls())
                    {
                        signal_all(&mut members, Signal::KILL);
                        return Err(error);
                    }
                    print(&greeting(&cluster, &members));
                } else if has_greeted {
                    let Member { name, process } = &members[at];
                    print(&format!("{name} is serving again, process {}\n", process.id()));
                }
            }
            Event::Ended(at, last_line) => {
                running -= 1;
                let status = members[at].process.wait()?;
                let name = members[at].name.clone();
                if !stops {
                    if !has_greeted {
                        signal_all(&mut members, Signal::KILL);
                        return Err(cluster.start_error(&name, status, &last_line));
                    }
                    let delay_s = RESTART_DELAY.as_secs();
                    print(&format!("{name} exited ({status}); restarting it in {delay_s} s\n"));
                    let events = events.clone();
                    thread::spawn(move || {
                        thread::sleep(RESTART_DELAY);
                        let _ = events.send(Event::Restart(at));
                    });
                }
            }
            Event::Restart(_) if stops => {}
            Event::Restart(at) => {
                members[at] = start(at)?;
                running += 1;
            }
            Event::Signal => {
                signal_all(&mut members, if stops { Signal::KILL } else { Signal::TERM });
                stops = true;
            }
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Ports {
    client: u16,
    peer: u16,
}

fn choose_ports(options: &Options) -> io::Result<Vec<Ports>> {
    // A persistent data directory needs fixed ports, because the members' URLs are stored in it.
    let choose = if options.data_dir.is_some() { fixed } else { free };
    let mut ports = Vec::new();
    for index in 0..options.members {
        let first = if index == 0 { 2379 } else { (index + 1) * 10_000 + 2379 };
        ports.push(Ports { client: choose(first)?, peer: choose(first + 1)? });
    }
    Ok(ports)
}

/// Returns `port`, or another free port if it is in use.
fn free(port: u16) -> io::Result<u16> {
    let listener = TcpListener::bind(("127.0.0.1", port));
    Ok(listener.or_else(|_| TcpListener::bind(("127.0.0.1", 0)))?.local_addr()?.port())
}

/// Returns `port`, or an error if it is in use.
fn fixed(port: u16) -> io::Result<u16> {
    TcpListener::bind(("127.0.0.1", port)).map(|_| port).map_err(|error| {
        let holder = port::holder(port).map_or(String::new(), |holder| format!(" by {holder}"));
        io::Error::new(error.kind(), format!("port {port} is in use{holder}"))
    })
}

/// The name of a member and of its data directory: `m1` for index 0.
fn member_name(index: usize) -> String {
    format!("m{}", index + 1)
}

fn log(path: &Path, name: &str) -> PathBuf {
    path.join(format!("{name}.log"))
}

fn start(cluster: &Cluster<'_>, at: usize, events: &Sender<Event>) -> io::Result<Member> {
    let path = cluster.path;
    let name = member_name(at);
    let client_url = cluster.url(cluster.ports[at].client);
    let peer_url = cluster.url(cluster.ports[at].peer);
    let mut command = Command::new(std::env::current_exe()?);
    for (variable, _) in std::env::vars_os() {
        let text = variable.to_string_lossy();
        if text.starts_with("ETCD_") || text.starts_with("CORED_") {
            command.env_remove(&variable);
        }
    }
    command.args(["--name", &name, "--data-dir"]).arg(path.join(&name)).args([
        "--listen-client-urls",
        &client_url,
        "--advertise-client-urls",
        &client_url,
        "--listen-peer-urls",
        &peer_url,
        "--initial-advertise-peer-urls",
        &peer_url,
        "--initial-cluster",
        &cluster.initial_cluster(),
    ]);
    if let Some(secrets) = &cluster.secrets {
        secrets.add_flags(&mut command);
    }
    // Use a separate process group, so that Ctrl-C reaches only this process, which then stops the
    // members.
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    // SAFETY: only `prctl` runs between fork and exec, and it does not allocate.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
    let mut process = command.spawn()?;
    let lines = BufReader::new(process.stderr.take().expect("piped"));
    let mut log = File::options().create(true).append(true).open(log(path, &name))?;
    let events = events.clone();
    let follow = move || {
        let mut last_line = String::new();
        for line in lines.split(b'\n').map_while(Result::ok) {
            // Ignore write errors: if the disk is full, the member itself reports that.
            let _ = log.write_all(&[&line[..], b"\n"].concat());
            last_line = String::from_utf8_lossy(&line).into_owned();
            if last_line.contains(READY) {
                let _ = events.send(Event::Ready(at));
            }
        }
        let _ = events.send(Event::Ended(at, last_line));
    };
    thread::Builder::new().name(name.clone()).spawn(follow)?;
    Ok(Member { name, process })
}

fn signal_all(members: &mut [Member], signal: Signal) {
    for member in members {
        if matches!(member.process.try_wait(), Ok(None)) {
            // The child has not been reaped, so its PID is still valid.
            let _ = kill_process(Pid::from_child(&member.process), signal);
        }
    }
}

fn greeting(cluster: &Cluster<'_>, members: &[Member]) -> String {
    let mut text = format!("cored {VERSION}: a cluster of {}, for development\n\n", members.len());
    let urls = cluster.client_urls();
    for (Member { name, process }, url) in members.iter().zip(&urls) {
        text += &format!("  {name}    {url:<24} process {}\n", process.id());
    }
    let fate = if cluster.is_persistent { "" } else { ", removed on exit" };
    text += &format!("  data  {}{fate}\n\n", cluster.path.display());
    let endpoints = urls.join(",").replace("http://", "");
    text += &format!("  export ETCDCTL_ENDPOINTS={endpoints}\n");
    match &cluster.secrets {
        Some(secrets) => text += &secrets.instructions(),
        None => text += "\n  Each member's URL shows the web UI in a browser.\n\n",
    }
    text + "ready to serve client requests; killed members are restarted, Ctrl-C stops all\n"
}

fn print(text: &str) {
    // Standard output may be closed.
    let _ = io::stdout().write_all(text.as_bytes());
}
