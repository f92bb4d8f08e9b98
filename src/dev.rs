//! `cored dev`: runs a local cluster for experimenting. Each member is a separate process, as in
//! production, and exits when this process does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use cored_config::VERSION;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use crate::process::{port, signals};

/// Parent of temporary data directories. Not `/tmp`, which may be a tmpfs.
const TEMPORARY: &str = "/var/tmp";

/// Delay before restarting a member that exited: long enough to observe that the others keep
/// serving.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// The log message that signals a member's readiness.
const READY: &str = "ready to serve client requests";

/// Runs a cluster on this machine until Ctrl-C.
#[derive(clap::Args, Debug)]
pub struct Options {
    /// The number of members, at most 5.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    members: u16,
    /// The directory for their data and logs [default: a temporary one that is deleted at the end].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

enum Event {
    Ready(usize),
    Ended(usize),
    Restart(usize),
    /// This process received a signal: all members stop.
    Signal,
}

struct Member {
    name: String,
    client: u16,
    process: Child,
}

/// Runs a cluster until a signal arrives. Must be called before the process starts any threads.
pub fn run(options: &Options) -> io::Result<()> {
    signals::block();
    let path = match &options.data_dir {
        Some(path) => path.clone(),
        None => Path::new(TEMPORARY).join(format!("cored-dev-{}", std::process::id())),
    };
    fs::create_dir_all(&path).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot create {}: {error}", path.display()))
    })?;
    let ended = supervise(options, &path);
    if options.data_dir.is_none() {
        fs::remove_dir_all(&path)?;
    }
    ended
}

fn supervise(options: &Options, path: &Path) -> io::Result<()> {
    let (events, received) = mpsc::channel();
    let signalled = events.clone();
    signals::watch(move |_| drop(signalled.send(Event::Signal)))?;
    let ports = choose_ports(options)?;
    let cluster = initial_cluster(&ports);
    let start = |at: usize| start(path, at, ports[at], &cluster, &events);
    let mut members = (0..ports.len()).map(start).collect::<io::Result<Vec<Member>>>()?;

    let mut running = members.len();
    let mut waited_for = (0..members.len()).collect::<BTreeSet<_>>();
    let mut has_greeted = false;
    let mut stops = false;
    while running > 0 || !stops {
        match received.recv().expect("this function has a sender") {
            Event::Ready(at) => {
                waited_for.remove(&at);
                if waited_for.is_empty() && !has_greeted {
                    has_greeted = true;
                    print(&greeting(&members, path, options.data_dir.is_some()));
                } else if has_greeted {
                    print(&format!(
                        "{} is serving again, process {}\n",
                        members[at].name,
                        members[at].process.id()
                    ));
                }
            }
            Event::Ended(at) => {
                running -= 1;
                let status = members[at].process.wait()?;
                let name = members[at].name.clone();
                if !stops {
                    if !has_greeted {
                        signal_all(&mut members, Signal::KILL);
                        let log = log(path, &name);
                        let what = format!("{name} cannot start ({status}); see {}", log.display());
                        return Err(io::Error::other(what));
                    }
                    print(&format!(
                        "{name} exited ({status}); restarting it in {} s\n",
                        RESTART_DELAY.as_secs()
                    ));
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

/// The value of `--initial-cluster`.
fn initial_cluster(ports: &[Ports]) -> String {
    let mut members = Vec::new();
    for (index, Ports { peer, .. }) in ports.iter().enumerate() {
        members.push(format!("m{}=http://localhost:{peer}", index + 1));
    }
    members.join(",")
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

fn log(path: &Path, name: &str) -> PathBuf {
    path.join(format!("{name}.log"))
}

fn start(
    path: &Path,
    at: usize,
    ports: Ports,
    cluster: &str,
    events: &Sender<Event>,
) -> io::Result<Member> {
    let name = format!("m{}", at + 1);
    let client_url = format!("http://localhost:{}", ports.client);
    let peer_url = format!("http://localhost:{}", ports.peer);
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
        cluster,
    ]);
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
        for line in lines.split(b'\n').map_while(Result::ok) {
            // Ignore write errors: if the disk is full, the member itself reports that.
            let _ = log.write_all(&[&line[..], b"\n"].concat());
            if String::from_utf8_lossy(&line).contains(READY) {
                let _ = events.send(Event::Ready(at));
            }
        }
        let _ = events.send(Event::Ended(at));
    };
    thread::Builder::new().name(name.clone()).spawn(follow)?;
    Ok(Member { name, client: ports.client, process })
}

fn signal_all(members: &mut [Member], signal: Signal) {
    for member in members {
        if matches!(member.process.try_wait(), Ok(None)) {
            // The child has not been reaped, so its PID is still valid.
            let _ = kill_process(Pid::from_child(&member.process), signal);
        }
    }
}

fn greeting(members: &[Member], path: &Path, is_persistent: bool) -> String {
    let mut text = format!("cored {VERSION}: a cluster of {}, for development\n\n", members.len());
    for Member { name, client, process, .. } in members {
        let url = format!("http://localhost:{client}");
        text += &format!("  {name}    {url:<24} process {}\n", process.id());
    }
    let fate = if is_persistent { "" } else { ", removed on exit" };
    text += &format!("  data  {}{fate}\n\n", path.display());
    let endpoints = members.iter().map(|member| format!("localhost:{}", member.client));
    let endpoints = endpoints.collect::<Vec<_>>().join(",");
    text += &format!("  export ETCDCTL_ENDPOINTS={endpoints}\n\n");
    text += "  Each member's URL shows the web UI in a browser.\n\n";
    text + "ready to serve client requests; killed members are restarted, Ctrl-C stops all\n"
}

fn print(text: &str) {
    // Standard output may be closed.
    let _ = io::stdout().write_all(text.as_bytes());
}
