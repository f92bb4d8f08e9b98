//! The binaries under test, a server process with its directory, and calls to it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use prost::Message;

use crate::common::client::{Client, Failure};
use crate::common::wait::{wait_for, wait_until};
use crate::common::{self, Http, Process, READY, ServerSetup, ctl};

/// The password of the real cluster's `root`.
pub const PASSWORD: &str = "real-password";

/// Calls are retried, so this only has to exceed what a working member needs.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A member that fails this often without becoming ready will not start.
const FAILURES_MAX: usize = 10;

fn other_binary(name: &str) -> Option<PathBuf> {
    std::env::var_os("CORED_IMPOSTOR_BINARIES").map(|directory| Path::new(&directory).join(name))
}

pub fn coredctl() -> Command {
    let mut command = Command::new(other_binary("coredctl").unwrap_or_else(ctl::binary));
    command.env_clear().stdin(std::process::Stdio::null());
    command
}

/// `coredctl` with these endpoints.
pub fn coredctl_at(ports: &[u16]) -> Command {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = coredctl();
    command.arg(format!("--endpoints={}", endpoints.join(",")));
    command
}

/// The same, as the real cluster's `root`.
pub fn operator(ports: &[u16]) -> Command {
    let mut command = coredctl_at(ports);
    command.arg(format!("--user=root:{PASSWORD}"));
    command
}

/// The help of a command of `coredctl`, if this release has it.
pub fn help(words: &[&str]) -> Option<String> {
    ctl::output(coredctl().args(words).arg("--help")).ok()
}

/// The flags that say who a member is. `snapshot restore` takes the same.
pub fn identity_flags(name: &str, peer_url: &str, cluster: &str) -> Vec<String> {
    vec![
        format!("--name={name}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster={cluster}"),
    ]
}

/// Whether a file in `directory` contains `text`. Skips the entries that match `excluded`.
pub fn has_text(directory: &Path, text: &str, excluded: &[&str]) -> bool {
    let mut grep = Command::new("grep");
    // The disk reserve is large, and has only zeros.
    for pattern in excluded.iter().chain(&["reserve"]) {
        grep.args([format!("--exclude={pattern}"), format!("--exclude-dir={pattern}")]);
    }
    grep.args(["-rqsaF", text]).arg(directory).status().expect("grep runs").success()
}

pub fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

/// A server that listens on ports of its own, whatever it advertises.
pub struct Host {
    pub place: ServerSetup,
    pub flags: Vec<String>,
    /// `None` while it is meant to be down.
    pub process: Option<Process>,
    /// The output of its earlier processes.
    earlier_log: String,
    failures: usize,
}

impl Host {
    pub fn new(flags: Vec<String>) -> Host {
        let binary = other_binary("cored").unwrap_or_else(common::binary);
        let place = ServerSetup { binary, ..ServerSetup::new() };
        Host { place, flags, process: None, earlier_log: String::new(), failures: 0 }
    }

    pub fn port(&self) -> u16 {
        self.place.client
    }

    pub fn start(&mut self) {
        assert!(self.process.is_none(), "it is running");
        self.process = Some(Process::spawn(self.place.command().args(&self.flags)));
    }

    /// Starts a member that needs no other, and waits until it serves.
    pub fn start_alone(&mut self) {
        self.start();
        let output = &self.process.as_ref().expect("just started").output;
        assert!(output.wait_for(READY, 0), "a single member does not start\n{}", output.text());
    }

    pub fn stop(&mut self, signal: i32) {
        if let Some(process) = self.process.take() {
            self.earlier_log += &stop(process, signal);
        }
    }

    /// Restarts the process if it has exited, as a service manager does.
    pub fn supervise(&mut self) {
        let Some(process) = &mut self.process else { return };
        let Some(status) = process.child.try_wait().expect("a child") else { return };
        let has_failed = !status.success() && !process.output.text().contains(READY);
        self.failures = if has_failed { self.failures + 1 } else { 0 };
        self.stop(libc::SIGKILL);
        assert!(self.failures < FAILURES_MAX, "a member never starts again ({status})");
        self.start();
    }

    pub fn log(&self) -> String {
        let current = self.process.as_ref().map(|process| process.output.text());
        self.earlier_log.clone() + &current.unwrap_or_default()
    }

    /// The body of a page, if its status is 200.
    pub fn page(&self, path: &str) -> Option<String> {
        let response = Http::try_connect(self.port()).ok()?.request("GET", path, b"").ok()?;
        (response.status == 200).then(|| response.text())
    }
}

/// Sends the signal unless the process has exited, waits for that, and returns its output.
pub fn stop(mut process: Process, signal: i32) -> String {
    if process.child.try_wait().expect("a child").is_none() {
        process.signal(signal);
    }
    process.end().1
}

/// Keeps a process that has not been reaped from changing its files.
pub struct Paused<'a>(&'a Process);

impl Paused<'_> {
    pub fn new(process: &Process) -> Paused<'_> {
        process.signal(libc::SIGSTOP);
        let threads = format!("/proc/{}/task", process.child.id());
        wait_until("the process is stopped", || {
            std::fs::read_dir(&threads).expect("a process").flatten().all(|thread| {
                let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
                !stat.contains(") R ") && !stat.contains(") D ")
            })
        });
        Paused(process)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.signal(libc::SIGCONT);
    }
}

pub fn log_in(port: u16, password: &str, timeout: Duration) -> Result<String, Failure> {
    let request = pb::AuthenticateRequest { name: "root".into(), password: password.into() };
    let mut client = Client::of(port, timeout);
    let response: pb::AuthenticateResponse =
        client.call("/etcdserverpb.Auth/Authenticate", &request)?;
    Ok(response.token)
}

/// A connection as `root`, or without a user while authentication is disabled.
pub struct Session {
    port: u16,
    password: &'static str,
    client: Option<Client>,
}

impl Session {
    pub fn new(port: u16, password: &'static str) -> Session {
        Session { port, password, client: None }
    }

    /// Calls a method such as `KV/Put`. After a failure, the next call authenticates again.
    pub fn try_call<A: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, Failure> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => match log_in(self.port, self.password, CALL_TIMEOUT) {
                Ok(token) => Client::of(self.port, CALL_TIMEOUT).with_token(&token),
                Err(Failure::Status(_, text)) if text.contains("is not enabled") => {
                    Client::of(self.port, CALL_TIMEOUT)
                }
                Err(failure) => return Err(failure),
            },
        };
        let response = client.call(&format!("/etcdserverpb.{method}"), request)?;
        self.client = Some(client);
        Ok(response)
    }

    /// Retries a call until it succeeds.
    pub fn call<A: Message + Default>(&mut self, method: &str, request: &impl Message) -> A {
        wait_for(&format!("{method} succeeds"), || self.try_call(method, request).ok())
    }

    /// Retries a change until it succeeds, or an earlier attempt turns out to have.
    pub fn change(&mut self, method: &str, request: &impl Message) {
        wait_for(&format!("{method} succeeds"), || {
            // Any response can be decoded as a message without fields.
            match self.try_call::<()>(method, request) {
                Ok(()) => Some(()),
                Err(Failure::Status(_, text)) => {
                    let done = ["already exists", "not found", "has been compacted"];
                    done.iter().any(|part| text.contains(part)).then_some(())
                }
                Err(Failure::Broken(_)) => None,
            }
        });
    }

    pub fn add_user(&mut self, name: &str) {
        let password = self.password.to_owned();
        let user = pb::AuthUserAddRequest { name: name.into(), password, ..Default::default() };
        self.change("Auth/UserAdd", &user);
    }

    /// Makes this session's password that of `root`.
    pub fn enable_authentication(&mut self) {
        self.add_user("root");
        let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        self.change("Auth/UserGrantRole", &grant);
        self.change("Auth/AuthEnable", &pb::AuthEnableRequest {});
    }
}
