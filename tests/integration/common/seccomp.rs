//! Seccomp filters and resource limits that restrict the server as a container would, forcing it to
//! fall back to other kinds of I/O.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use libc::{
    BPF_ABS, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter,
    sock_fprog,
};
use rustix::process::{Resource, Rlimit, setrlimit};

/// Offsets in the data of a seccomp filter: the number of the system call, and the lower halves of
/// its first three arguments.
pub(super) const NUMBER: u32 = 0;
const FIRST: u32 = 16;
const SECOND: u32 = 16 + 8;
const THIRD: u32 = 16 + 2 * 8;

pub(super) fn instruction(code: u32, jt: u8, jf: u8, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

fn fail_with(error: i32) -> sock_filter {
    instruction(BPF_RET | BPF_K, 0, 0, libc::SECCOMP_RET_ERRNO | error as u32)
}

/// Forbids io_uring, like the default seccomp profiles of Docker and containerd.
pub fn uring(command: &mut Command) {
    let mut filter = vec![instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER)];
    for call in [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register] {
        filter.push(instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 1, call as u32));
        filter.push(fail_with(libc::EPERM));
    }
    install(command, filter);
}

/// Rejects rings with more than this many entries, like a limit on locked memory that runs out.
pub fn rings_above(command: &mut Command, entries: u32) {
    install(
        command,
        vec![
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 3, libc::SYS_io_uring_setup as u32),
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, FIRST),
            instruction(BPF_JMP | BPF_JGT | BPF_K, 0, 1, entries),
            fail_with(libc::ENOMEM),
        ],
    );
}

/// Rejects O_TMPFILE, like gVisor and NFS.
pub fn unnamed_files(command: &mut Command) {
    let flag = libc::O_TMPFILE & !libc::O_DIRECTORY;
    install(
        command,
        vec![
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 3, libc::SYS_openat as u32),
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, THIRD),
            instruction(BPF_JMP | BPF_JSET | BPF_K, 0, 1, flag as u32),
            fail_with(libc::EOPNOTSUPP),
        ],
    );
}

/// Rejects O_DIRECT, like a file system without direct I/O.
pub fn direct_io(command: &mut Command) {
    install(
        command,
        vec![
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 5, libc::SYS_fcntl as u32),
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, SECOND),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 3, libc::F_SETFL as u32),
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, THIRD),
            instruction(BPF_JMP | BPF_JSET | BPF_K, 0, 1, libc::O_DIRECT as u32),
            fail_with(libc::EINVAL),
        ],
    );
}

/// Rejects IPv6 sockets, like a kernel without IPv6.
pub fn ipv6(command: &mut Command) {
    install(
        command,
        vec![
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 3, libc::SYS_socket as u32),
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, FIRST),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 1, libc::AF_INET6 as u32),
            fail_with(libc::EAFNOSUPPORT),
        ],
    );
}

/// Installs a filter that allows all other system calls.
fn install(command: &mut Command, mut filter: Vec<sock_filter>) {
    filter.push(instruction(BPF_RET | BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW));
    let install = move || {
        let len = filter.len() as u16;
        let program = sock_fprog { len, filter: filter.as_ptr().cast_mut() };
        // SAFETY: the kernel only reads the filter, which outlives the calls. All other arguments
        // are integers.
        let failed = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
                || libc::prctl(
                    libc::PR_SET_SECCOMP,
                    libc::SECCOMP_MODE_FILTER,
                    &raw const program,
                    0,
                    0,
                ) != 0
        };
        if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    // SAFETY: between fork and exec the closure allocates nothing and takes no lock.
    unsafe { command.env_remove("CORED_IO").pre_exec(install) };
}

/// Lowers a resource limit of the command's process.
pub fn lower_limit(command: &mut Command, resource: Resource, max: u64) {
    let limit = Rlimit { current: Some(max), maximum: Some(max) };
    let lower = move || Ok(setrlimit(resource, limit)?);
    // SAFETY: the closure allocates nothing and takes no lock.
    unsafe { command.env_remove("CORED_IO").pre_exec(lower) };
}
