//! `cored dev --secure`. `tests/production.py` also uses it with etcdctl, the load generator and a
//! browser.

use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::{fs, io, thread};

use rustix::process::Resource;

use crate::common::{self, PrintOnPanic, Process, READY, TIMEOUT, ctl, seccomp};

/// Runs `test` in a network namespace of its own, because `cored dev` uses well-known ports.
fn with_all_ports_free(test: fn()) {
    thread::scope(|scope| {
        let name = thread::current().name().unwrap_or_default().to_owned();
        let run = || match enter_new_network() {
            Ok(()) => test(),
            Err(error) => common::skip(&format!("root, for a network namespace ({error})")),
        };
        thread::Builder::new().name(name).spawn_scoped(scope, run).unwrap();
    });
}

fn enter_new_network() -> io::Result<()> {
    // SAFETY: only the calling thread is affected.
    if unsafe { libc::unshare(libc::CLONE_NEWNET) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: all zeros is a valid `ifreq`, which the call only reads.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[..2].copy_from_slice(&[b'l' as libc::c_char, b'o' as libc::c_char]);
        request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
        libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw mut request)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn spawn(directory: &Path, flags: &[&str]) -> Process {
    let mut command = Command::new(common::binary());
    Process::spawn(command.env_clear().current_dir(directory).arg("dev").args(flags))
}

fn start(directory: &Path, flags: &[&str]) -> Process {
    let cluster = spawn(directory, flags);
    assert!(cluster.output.wait_for(READY, 0), "{}", cluster.output.text());
    cluster
}

fn stop(mut cluster: Process) {
    cluster.signal(libc::SIGINT);
    let (status, output) = cluster.end();
    assert!(status.success(), "{status}: {output}");
}

/// Pastes the `export` lines that the cluster has printed into a shell, and then `script`.
fn shell(cluster: &Process, script: &str) -> Result<String, String> {
    let _log = PrintOnPanic(&cluster.output);
    let greeting = cluster.output.text();
    let exports: Vec<&str> = greeting.lines().filter(|it| it.starts_with("  export ")).collect();
    let mut command = Command::new("/bin/sh");
    command.env_clear().env("PATH", ctl::binary().parent().unwrap());
    command.env("ETCDCTL_COMMAND_TIMEOUT", format!("{TIMEOUT:?}"));
    command.env("ETCDCTL_DIAL_TIMEOUT", format!("{TIMEOUT:?}"));
    ctl::output(command.arg("-ec").arg(format!("{}\n{script}", exports.join("\n"))))
}

#[test]
fn a_secure_cluster_has_tls_and_users_and_keeps_them_across_a_restart() {
    with_all_ports_free(|| {
        let directory = common::directory();
        // A relative path that a shell would misread.
        let flags = ["--secure", "--data-dir", "ann's $data"];
        let secrets = directory.path().join("ann's $data/tls");
        let cluster = start(directory.path(), &flags);
        let run = |script: &str| shell(&cluster, script);

        assert!(run("coredctl auth status").unwrap().contains("Status: true"));
        let members = run("coredctl member list").unwrap();
        assert_eq!(members.matches("https://localhost:").count(), 6, "{members}");
        run("coredctl put other value").unwrap();

        let app = r#"ETCDCTL_CERT="${ETCDCTL_CERT%/*}/app.crt" ETCDCTL_KEY="${ETCDCTL_KEY%/*}/app.key" coredctl"#;
        run(&format!("{app} put /app/color blue")).unwrap();
        let denied = run(&format!("{app} get other")).unwrap_err();
        assert!(denied.contains("permission denied"), "{denied}");
        let password = fs::read_to_string(secrets.join("root.password")).unwrap();
        let as_root = format!("{app} --user root:{} get other", password.trim());
        assert_eq!(run(&as_root).unwrap(), "other\nvalue\n");

        assert!(!cluster.output.text().contains(password.trim()));
        for name in [".", "root.password", "root.key", "app.key", "server.key", "member.key"] {
            let mode = fs::metadata(secrets.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "others have access to {name}");
        }
        let certificate = fs::read(secrets.join("root.crt")).unwrap();
        stop(cluster);

        let cluster = start(directory.path(), &flags);
        assert_eq!(fs::read(secrets.join("root.crt")).unwrap(), certificate);
        assert_eq!(shell(&cluster, &as_root).unwrap(), "other\nvalue\n");
        // This is also the state after a first start that was interrupted.
        shell(&cluster, "coredctl auth disable").unwrap();
        stop(cluster);

        let cluster = start(directory.path(), &flags);
        assert!(shell(&cluster, "coredctl auth status").unwrap().contains("Status: true"));
        stop(cluster);
    });
}

#[test]
fn a_directory_is_either_secure_or_not() {
    with_all_ports_free(|| {
        let plain = ["--members=1", "--data-dir=data"].as_slice();
        let secure = ["--members=1", "--data-dir=data", "--secure"].as_slice();
        for (first, second, expected) in [
            (plain, secure, "data was created without --secure"),
            (secure, plain, "data was created with --secure"),
        ] {
            let directory = common::directory();
            stop(start(directory.path(), first));
            let (status, output) = spawn(directory.path(), second).end();
            assert!(status.code() == Some(1) && output.contains(expected), "{status}: {output}");
            stop(start(directory.path(), first));
        }
    });
}

#[test]
fn a_directory_keeps_its_number_of_members() {
    with_all_ports_free(|| {
        let directory = common::directory();
        stop(start(directory.path(), &["--members=2", "--data-dir=data"]));
        for members in ["--members=1", "--members=3"] {
            let (status, output) = spawn(directory.path(), &[members, "--data-dir=data"]).end();
            let is_explained = output.contains("data was created with --members 2");
            assert!(status.code() == Some(1) && is_explained, "{status}: {output}");
        }
    });
}

#[test]
fn a_temporary_cluster_removes_its_secrets() {
    with_all_ports_free(|| {
        for signal in [libc::SIGINT, libc::SIGHUP] {
            let mut command = Command::new(common::binary());
            command.env_clear().args(["dev", "--secure", "--members=1"]);
            // The tests may run under `nohup`.
            // SAFETY: `signal` may be called between fork and exec.
            unsafe {
                command.pre_exec(|| {
                    libc::signal(libc::SIGHUP, libc::SIG_DFL);
                    Ok(())
                })
            };
            let mut cluster = Process::spawn(&mut command);
            assert!(cluster.output.wait_for(READY, 0), "{}", cluster.output.text());
            let key = shell(&cluster, r#"printf %s "$ETCDCTL_KEY""#).unwrap();
            let data_dir = Path::new(&key).ancestors().nth(2).unwrap();
            assert_eq!(fs::metadata(data_dir).unwrap().permissions().mode() & 0o077, 0);
            cluster.signal(signal);
            let (status, output) = cluster.end();
            assert!(status.success() && !data_dir.exists(), "{status}: {output}");
        }
    });
}

#[test]
fn a_member_that_cannot_start_is_reported_with_its_error() {
    with_all_ports_free(|| {
        let mut command = Command::new(common::binary());
        command.env_clear().args(["dev", "--members=1"]);
        seccomp::lower_limit(&mut command, Resource::Nofile, 40);
        let (status, output) = Process::spawn(&mut command).end();
        assert!(status.code() == Some(1) && output.contains("RLIMIT_NOFILE"), "{output}");
        assert!(!output.contains("m1.log"), "the log is deleted: {output}");
    });
}
