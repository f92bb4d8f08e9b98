//! The test harness: runs the real binary with its own directory and free ports, and provides small
//! JSON/HTTP and gRPC clients. Tests rely only on flags, the readiness log line, signals and exit
//! codes.
//!
//! `CORED_TEST_BINARY=/path/to/etcd` runs the same tests against another server. If they fail there
//! too, the expectation is wrong.
//!
//! Within a test, servers alternate between the default I/O backend (io_uring) and threads.
//! `CORED_TEST_IO=uring` or `threads` selects one backend for all.

pub mod attack;
pub mod auth;
pub mod certificates;
pub mod cgroup;
pub mod client;
pub mod cluster;
pub mod ctl;
pub mod dns;
pub mod failing_disk;
pub mod grpc;
pub mod history;
pub mod hosts;
pub mod http;
pub mod network;
pub mod probe;
pub mod proxy;
pub mod relay;
pub mod seccomp;
pub mod workload;
pub mod writers;

use std::cell::Cell;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex};

use cored_engine::checkpoint_format::Manifest;
use cored_proto::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub use cored_net::testing::skip;
pub use cored_net::testing::wait::{self, TIMEOUT};
pub use http::Http;
use wait::Deadline;

/// Part of the log line that reports readiness.
pub const READY: &str = "ready to serve client requests";

pub fn binary() -> PathBuf {
    std::env::var_os("CORED_TEST_BINARY").map_or(env!("CARGO_BIN_EXE_cored").into(), PathBuf::from)
}

/// Whether the tests run against a server other than cored. Any build of cored gets all checks.
pub fn is_other_server() -> bool {
    static IS_OTHER: LazyLock<bool> = LazyLock::new(|| {
        let output = Command::new(binary()).arg("--version").output().expect("the server runs");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("etcd Version: "), "the server has no version: {output:?}");
        !text.contains("cored Version: ")
    });
    *IS_OTHER
}

/// For a test that only cored can pass. Reports it as [skipped](skip) if the server is another one.
pub fn skips_other_server() -> bool {
    if is_other_server() {
        skip("cored as the server");
    }
    is_other_server()
}

/// The etcd binary: `CORED_TEST_ETCD`, or the one built by `tests/clients/run.sh`. Panics if there is
/// none, so callers need `#[ignore = "needs an etcd"]`. `cargo xtask` builds etcd for them.
pub fn etcd() -> PathBuf {
    let built = || Path::new(env!("CARGO_MANIFEST_DIR")).join("target/clients/server");
    let etcd = std::env::var_os("CORED_TEST_ETCD").map_or_else(built, PathBuf::from);
    assert!(etcd.is_file(), "no etcd at {}: see CORED_TEST_ETCD", etcd.display());
    etcd
}

/// Reads a number from the environment, for making a test run longer, or returns `default`.
pub fn count(name: &str, default: usize) -> usize {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

/// A free port below the kernel's ephemeral port range.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = 10_000 + (std::process::id() as u16).wrapping_mul(37) % 20_000;
    for _ in 0..2_000 {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = 10_000 + (start - 10_000 + step) % 20_000;
        // Bind without listening. A child that another test is spawning shares the socket until its
        // `exec`, and a listening socket would keep the server from binding the port.
        let probe = tokio::net::TcpSocket::new_v4().expect("a socket");
        probe.set_reuseaddr(true).expect("a socket");
        if probe.bind(([127, 0, 0, 1], port).into()).is_ok() {
            return port;
        }
    }
    panic!("2,000 ports in a row are taken");
}

/// A temporary directory on a real disk. The usual temporary directory may be a tmpfs, where
/// O_DIRECT does not work.
pub fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory")
}

/// The captured stdout and stderr of a process.
#[derive(Clone, Default)]
pub struct Output(Arc<(Mutex<CapturedOutput>, Condvar)>);

#[derive(Default)]
struct CapturedOutput {
    text: String,
    open: usize,
}

impl Output {
    /// Drains a pipe on a new thread, so that the process never blocks on it.
    fn follow(&self, pipe: impl Read + Send + 'static) {
        self.0.0.lock().unwrap().open += 1;
        let output = self.clone();
        std::thread::spawn(move || {
            let mut pipe = BufReader::new(pipe);
            let mut line = Vec::new();
            while pipe.read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
                output.0.0.lock().unwrap().text.push_str(&String::from_utf8_lossy(&line));
                output.0.1.notify_all();
                line.clear();
            }
            output.0.0.lock().unwrap().open -= 1;
            output.0.1.notify_all();
        });
    }

    pub fn text(&self) -> String {
        self.0.0.lock().unwrap().text.clone()
    }

    /// Waits until the output after byte `from` contains `part`. Returns false on timeout, or if
    /// the process closes its output first.
    pub fn wait_for(&self, part: &str, from: usize) -> bool {
        let deadline = Deadline::start();
        let mut printed = self.0.0.lock().unwrap();
        loop {
            if printed.text[from..].contains(part) {
                return true;
            }
            let left = deadline.left();
            if printed.open == 0 || left.is_zero() {
                return false;
            }
            printed = self.0.1.wait_timeout(printed, left).unwrap().0;
        }
    }

    fn wait_for_end(&self) {
        let mut printed = self.0.0.lock().unwrap();
        while printed.open > 0 {
            printed = self.0.1.wait(printed).unwrap();
        }
    }
}

/// Prints a process's output if the test fails while this exists.
pub struct PrintOnPanic<'a>(pub &'a Output);

impl Drop for PrintOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the process printed:\n{}", self.0.text());
        }
    }
}

/// Sets the flag on drop, so that scoped threads also stop if the test fails.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// A child process with captured output. It is killed on drop.
pub struct Process {
    pub child: Child,
    pub output: Output,
}

impl Process {
    pub fn spawn(command: &mut Command) -> Process {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the server's binary starts");
        let output = Output::default();
        output.follow(child.stdout.take().expect("piped"));
        output.follow(child.stderr.take().expect("piped"));
        Process { child, output }
    }

    /// Waits for the process to exit, and returns its status and output.
    pub fn end(&mut self) -> (ExitStatus, String) {
        let _log = PrintOnPanic(&self.output);
        let exited = || self.child.try_wait().expect("a child can be waited for");
        let status = wait::wait_for("the process exits", exited);
        self.output.wait_for_end();
        (status, self.output.text())
    }

    pub fn signal(&self, signal: i32) {
        send(signal, &self.child);
    }

    /// The process's resident memory, excluding mapped files.
    pub fn anonymous_bytes(&self) -> u64 {
        status_bytes(self.child.id(), "RssAnon")
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        self.child.kill().expect("a child can be killed");
        self.child.wait().expect("a killed child exits");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A client sees only that its connection was closed.
        if let (true, Ok(Some(status))) = (std::thread::panicking(), self.child.try_wait()) {
            eprintln!("a process had ended with {status}:\n{}", self.output.text());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a signal to a child that has not been reaped.
pub fn send(signal: i32, to: &Child) {
    let named = Signal::from_named_raw(signal).expect("a signal");
    assert_eq!(kill_process(Pid::from_child(to), named), Ok(()), "signal {signal}");
}

/// A server's binary, directory and ports, which stay the same across restarts.
pub struct ServerSetup {
    pub binary: PathBuf,
    pub directory: tempfile::TempDir,
    pub client: u16,
    pub peer: u16,
}

impl ServerSetup {
    pub fn new() -> ServerSetup {
        ServerSetup::in_directory(directory())
    }

    pub fn in_directory(directory: tempfile::TempDir) -> ServerSetup {
        ServerSetup { binary: binary(), directory, client: free_port(), peer: free_port() }
    }

    pub fn data(&self) -> PathBuf {
        self.directory.path().join("data.etcd")
    }

    /// The directory that holds all of the member's state.
    pub fn member(&self) -> PathBuf {
        self.data().join("member")
    }

    /// The number of deltas in the latest checkpoint. `None` if there is no checkpoint, or if a
    /// running member has just replaced it.
    pub fn deltas(&self) -> Option<usize> {
        let entries = std::fs::read_dir(self.member().join("checkpoint")).expect("a directory");
        let paths = entries.map(|entry| entry.expect("an entry").path());
        let latest = paths.filter(|path| path.extension() == Some("manifest".as_ref())).max()?;
        let manifest = Manifest::decode(&std::fs::read(latest).ok()?).ok()?;
        Some(manifest.contents.deltas.len())
    }

    pub fn command(&self) -> Command {
        command_of(&self.binary, &self.data(), self.client, self.peer)
    }
}

/// The command for a server with this data directory and these ports.
pub fn command(data: &Path, client: u16, peer: u16) -> Command {
    command_of(&binary(), data, client, peer)
}

fn command_of(binary: &Path, data: &Path, client: u16, peer: u16) -> Command {
    let (client, peer) = (format!("http://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
    let mut command = Command::new(binary);
    command.env_clear().args(["--name", "under-test", "--data-dir"]).arg(data).args([
        "--listen-client-urls",
        &client,
        "--advertise-client-urls",
        &client,
        "--listen-peer-urls",
        &peer,
        "--initial-advertise-peer-urls",
        &peer,
        "--initial-cluster",
        &format!("under-test={peer}"),
    ]);
    if !is_other_server() {
        command.env("CORED_IO", io());
    }
    command
}

/// The value of `CORED_IO` for the next server of this test.
fn io() -> String {
    // Alternate between the two values. The first one depends on the test's name (which is its
    // thread's name), so it varies between tests but not between runs.
    fn name_hash() -> usize {
        std::thread::current().name().unwrap_or_default().bytes().map(usize::from).sum()
    }
    thread_local!(static SERVERS: Cell<usize> = Cell::new(name_hash()));
    let number = SERVERS.replace(SERVERS.get() + 1);
    let alternating = || ["auto", "threads"][number % 2].to_owned();
    std::env::var("CORED_TEST_IO").unwrap_or_else(|_| alternating())
}

/// A running server. It is killed on drop.
pub struct Server {
    pub place: ServerSetup,
    pub process: Process,
}

impl Server {
    /// Starts a new server and waits until it is ready.
    pub fn start() -> Server {
        Server::start_with(|_| ())
    }

    /// Like [`Server::start`], with a modified command.
    pub fn start_with(change: impl FnOnce(&mut Command)) -> Server {
        Server::start_in(ServerSetup::new(), change)
    }

    /// Like [`Server::start_with`], with a given directory and ports.
    pub fn start_in(place: ServerSetup, change: impl FnOnce(&mut Command)) -> Server {
        let process = launch(&place, change);
        Server { place, process }
    }

    /// Kills the process and restarts it.
    pub fn crash(&mut self) {
        self.process.kill();
        self.process = launch(&self.place, |_| ());
    }

    /// Stops the server with SIGTERM. Returns exit status and output.
    pub fn stop(&mut self) -> (ExitStatus, String) {
        self.process.signal(libc::SIGTERM);
        self.process.end()
    }

    /// Restarts the server after [`Server::stop`] or a kill.
    pub fn restart(&mut self) {
        self.restart_with(|_| ());
    }

    /// Like [`Server::restart`], with a modified command.
    pub fn restart_with(&mut self, change: impl FnOnce(&mut Command)) {
        self.process = launch(&self.place, change);
    }

    pub fn port(&self) -> u16 {
        self.place.client
    }

    pub fn address(&self) -> (&'static str, u16) {
        ("127.0.0.1", self.place.client)
    }

    pub fn http(&self) -> Http {
        Http::connect(self.place.client)
    }

    pub fn socket(&self) -> TcpStream {
        http::socket(self.place.client)
    }

    /// Calls a method of the JSON gateway on a new connection. Returns status and body.
    pub fn call(&self, path: &str, body: &Value) -> (u16, Value) {
        self.http().call(path, body).expect("a response")
    }

    /// Writes a key and returns the revision.
    pub fn put(&self, key: &str, value: &str) -> i64 {
        self.http().put(key, value).expect("a response").expect("a put is accepted")
    }

    /// Like [`Server::put`], over gRPC. This unoptimized crate is slow to encode large JSON values.
    pub fn put_large(&self, key: &str, value: &str) -> i64 {
        let response = grpc::unary(self.port(), workload::PUT, &workload::put(key, value));
        let pb::PutResponse { header, .. } = response.expect("a put is accepted");
        header.expect("a header").revision
    }

    pub fn get(&self, key: &str) -> Option<String> {
        self.http().get(key).expect("a response")
    }

    /// Asserts that the server is running and serves a new connection. Panics with its log
    /// otherwise.
    pub fn assert_serves(&mut self) {
        if let Some(status) = self.process.child.try_wait().expect("a child") {
            panic!("the server exited ({status}):\n{}", self.process.output.text());
        }
        self.put("tests/serves", "yes");
        assert_eq!(self.get("tests/serves").as_deref(), Some("yes"));
    }

    /// The process's peak resident memory.
    pub fn peak_memory_bytes(&self) -> u64 {
        status_bytes(self.process.child.id(), "VmHWM")
    }

    /// The process's current resident memory.
    pub fn memory_bytes(&self) -> u64 {
        status_bytes(self.process.child.id(), "VmRSS")
    }
}

/// A value in kilobytes from `/proc/PID/status`, as bytes.
fn status_bytes(pid: u32, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the server runs");
    let line = text.lines().find_map(|line| line.strip_prefix(name)).expect("the field exists");
    let number = line.trim_start_matches(':').trim().trim_end_matches(" kB");
    number.parse::<u64>().expect("a number") << 10
}

fn launch(place: &ServerSetup, change: impl FnOnce(&mut Command)) -> Process {
    let mut command = place.command();
    change(&mut command);
    let mut process = Process::spawn(&mut command);
    if !process.output.wait_for(READY, 0) {
        process.kill();
        panic!("the server did not become ready:\n{}", process.output.text());
    }
    process
}
