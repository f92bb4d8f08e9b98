"""A virtual machine with emulated CPUs, and the members in it. Its disk and logs are in a new directory below the current one.

A guest runs one of Debian's kernels, busybox and our binaries from memory. Its only disk is mounted at /data. The host reaches it
through forwarded ports of its loopback, one of which gives anyone a root shell in the guest.
"""

import dataclasses
import lzma
import os
import pathlib
import re
import shlex
import shutil
import socket
import subprocess
import tempfile
import threading
import time

import harness
from disk import Disk
from harness import ROOT, call, free_ports, until, url
from ledger import TIMEOUT_S

MODULES = "virtio_pci virtio_blk virtio_net xfs"
# `no_timer_check` prevents a panic on a busy host. The options after it save time.
KERNEL_OPTIONS = "console=ttyS0 loglevel=2 panic=-1 no_timer_check tsc=reliable random.trust_cpu=on mitigations=off cryptomgr.notests init_on_alloc=0 norandmaps"
BOOTS_MAX = 3
MEMBERS_MAX = 2
EXIT_PANIC = 70
UNIT = (ROOT / "deploy/systemd/cored.service").read_text()
UNIT_FILES = int(re.search(r"^LimitNOFILE=(\d+)$", UNIT, re.MULTILINE)[1])
UNIT_MEMLOCK_KIB = int(re.search(r"^LimitMEMLOCK=(\d+)M$", UNIT, re.MULTILINE)[1]) << 10


@dataclasses.dataclass(frozen=True)
class Machine:
    """`release` is a directory of `get-kernels.sh`."""

    release: str
    cgroup: int = 2
    file_system: str = "ext4"
    cpus: int = 1

    def __str__(self):
        return f"{self.release}, cgroup v{self.cgroup}, {self.file_system}"


class PowerLost(Exception):
    """The disk has lost its power during a wait."""


def build_initrd(kernel, binaries, path):
    root = path.with_name("root")
    (root / "bin").mkdir(parents=True)
    (root / "modules").mkdir()
    shutil.copy(pathlib.Path(__file__).with_name("init.sh"), root / "init")
    shutil.copy(ROOT / "crates/disk/src/convert/fixtures/stopped-3.7.tar.gz", root / "etcd.tar.gz")
    for program in shutil.which("busybox"), binaries / "cored", binaries / "coredctl":
        shutil.copy(program, root / "bin")
        libraries = subprocess.run(["ldd", program], capture_output=True, text=True).stdout
        for library in re.findall(r"(/\S+) \(0x", libraries):
            subprocess.run(["cp", "--dereference", "--parents", library, root], check=True)
    # Without it, the loader finds only the libraries in its standard directories.
    subprocess.run(["cp", "--parents", "/etc/ld.so.cache", root], check=True)

    added = []

    def add_module(name):
        # A module that is missing is built in.
        for file in kernel.glob(f"modules/{re.sub('[-_]', '[-_]', name)}.ko*"):
            if file not in added:
                code = lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()
                for dependency in re.search(rb"\0depends=([^\0]*)", code)[1].decode().split(","):
                    add_module(dependency)
                # Preparing the functions of XFS for ftrace would take up to half of the boot. Hiding them breaks the signature.
                code = code.replace(b"__mcount_loc\0", b"__mcount_off\0").removesuffix(b"~Module signature appended~\n")
                (root / f"modules/{len(added):02}.ko").write_bytes(code)
                added.append(file)

    for name in MODULES.split():
        add_module(name)
    subprocess.run(f"chmod -R a+rX . && find . | cpio --quiet -o -H newc -R 0:0 > ../{path.name}", shell=True, check=True, cwd=root)
    shutil.rmtree(root)


class Guest:
    """Boots when a `with` block begins. `ports` has a client and a peer port for each member, which are the same on the host."""

    def __init__(self, machine, binaries):
        self.machine, self.binaries = machine, binaries
        self.kernel = pathlib.Path(os.environ["KERNELS"], machine.release)
        self.directory = pathlib.Path(os.path.relpath(tempfile.mkdtemp(prefix=f"{machine.release}-", dir=".")))
        self.initrd = self.directory / "initrd"
        build_initrd(self.kernel, binaries, self.initrd)
        self.shell_port, *self.ports = free_ports(1 + 2 * MEMBERS_MAX)
        self.disk = Disk(self.directory / "disk")
        self.disk.format(machine.file_system)
        self.processes = []

    def __enter__(self):
        try:
            self.boot()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, failure, *_):
        self.power_off()
        if failure:
            harness.print_log_tails(self.directory)
        else:
            shutil.rmtree(self.directory)

    def boot(self):
        # A kernel calibrates its clock as it boots. If the host starves it then, the clock runs several times too fast.
        for _ in range(BOOTS_MAX):
            began = time.monotonic()
            self.start_qemu()
            if float(self.run("cat /proc/uptime").split()[0]) <= time.monotonic() - began:
                return self.mount()
            self.power_off()
        raise AssertionError("the guest's clock runs too fast")

    def start_qemu(self):
        forwards = [f"hostfwd=tcp:127.0.0.1:{port}-:{23 if port == self.shell_port else port}" for port in (self.shell_port, *self.ports)]
        console = self.directory / "console.log"
        console.write_bytes(b"")
        ours, theirs = socket.socketpair()
        # All CPUs share one thread. Otherwise one can run an outdated translation of code that another has just patched, and Linux panics.
        # The kernel kills QEMU if the test is killed.
        command = f"""setpriv --pdeathsig KILL qemu-system-x86_64 -accel tcg,thread=single -cpu Westmere,+rdrand -smp {self.machine.cpus} -m 1024
            -nodefaults -display none -no-reboot -serial file:{console} -monitor stdio -initrd {self.initrd}
            -netdev user,id=net,ipv6=off,{",".join(forwards)} -device virtio-net-pci,netdev=net,romfile=
            -blockdev driver=nbd,node-name=disk,server.type=fd,server.str={theirs.fileno()}
            -device virtio-blk-pci,drive=disk,write-cache=on,werror=report,rerror=report""".split()
        command += ["-kernel", self.kernel / "vmlinuz", "-append", f"{KERNEL_OPTIONS} cgroup={self.machine.cgroup}"]
        with theirs:
            self.qemu = harness.Process(command, self.directory / "qemu.log", stdin=subprocess.PIPE, pass_fds=[theirs.fileno()])
        self.disk.is_on = True
        self.disk_server = threading.Thread(target=self.disk.serve, args=[ours], daemon=True)
        self.disk_server.start()
        self.wait("the boot", lambda: b"the guest has booted" in console.read_bytes())

    def power_off(self):
        self.qemu.kill_and_wait()
        self.disk_server.join()
        self.disk.cut()
        self.processes.clear()

    def monitor(self, command):
        self.qemu.stdin.write(f"{command}\n".encode())
        self.qemu.stdin.flush()

    def wait(self, what, check):
        """Like `until`, but fails as soon as the guest or its disk is off."""

        def checked():
            assert self.qemu.poll() is None, f"QEMU has exited during: {what}"
            if not self.disk.is_on:
                raise PowerLost(what)
            return check()

        return until(what, checked, TIMEOUT_S)

    def shell(self, script, timeout_s=None):
        """Starts a script as root. Returns a file with its output, whose last line is its exit code."""
        with socket.create_connection(("127.0.0.1", self.shell_port), timeout_s) as connection:
            connection.sendall(f"sh -ec {shlex.quote(script)} < /dev/null 2>&1; printf '\\n%s' $?; exit\n".encode())
            return connection.makefile(errors="replace")

    def run(self, script):
        """Runs a script as root, which must succeed. Returns its output."""
        with self.shell(script, TIMEOUT_S) as output:
            text, _, code = output.read().rpartition("\n")
        assert code == "0", f"`{script}` has failed: {text}"
        return text.strip()

    def mount(self):
        self.run(f"mount -t {self.machine.file_system} /dev/vda /data; chown cored /data; sync")

    def unmount(self):
        """Also kills the processes that use the disk."""
        for process in self.processes:
            if process.uses_disk:
                process.stop()
        # The kernel closes the files of an io_uring after its process has exited.
        self.run("until umount /data; do usleep 20000; done")

    def remount(self):
        """Restores the disk's power, if it is off. The guest forgets what it has cached, as in a reboot."""
        self.unmount()
        self.disk.is_on = True
        self.mount()

    def reset(self):
        """Kills all processes, and removes all data."""
        for process in self.processes:
            process.stop()
        self.processes.clear()
        self.disk.cut()
        self.unmount()
        self.disk.format(self.machine.file_system)
        self.disk.is_on = True
        self.run("rm -rf /tmp/*")
        self.mount()


class Process:
    """A command of the unprivileged user, in a cgroup of its own and with the limits of the systemd unit.

    Its output is appended to NAME.log on the host.
    """

    def __init__(self, guest, name, command, uses_disk=True, memory_mib=256, memlock_kib=UNIT_MEMLOCK_KIB, v2_limit="max"):
        self.guest, self.uses_disk = guest, uses_disk
        self.log = guest.directory / f"{name}.log"
        self.lines, self.exit_code = [], None
        group, limit = (f"memory/{name}", "limit_in_bytes") if guest.machine.cgroup == 1 else (name, v2_limit)
        output = guest.shell(f"""echo $$; mkdir -p /sys/fs/cgroup/{group}; cd /sys/fs/cgroup/{group}
            echo {memory_mib}M > memory.{limit}; echo $$ > cgroup.procs; cd /tmp
            ulimit -n {UNIT_FILES}; ulimit -l {memlock_kib}; exec su cored -c {shlex.quote("exec " + command)}""")
        self.pid = int(output.readline())
        threading.Thread(target=self.read, args=[output], daemon=True).start()
        guest.processes.append(self)

    def read(self, output):
        with output, open(self.log, "a", buffering=1) as log:
            try:
                for line in output:
                    self.lines.append(line)
                    log.write(line)
                self.exit_code = int(self.lines[-1])
            except (ConnectionError, IndexError, ValueError):
                # The guest was switched off.
                self.exit_code = -1

    def count(self, message):
        """How often it has logged this."""
        return sum(message in line for line in self.lines)

    def wait_for(self, message, count=1):
        self.guest.wait(message, lambda: self.count(message) >= count or self.exit_code is not None)
        assert self.count(message) >= count, f"exit code {self.exit_code} before `{message}`: {''.join(self.lines[-5:])}"

    def wait(self):
        """Returns the exit code."""
        until("an exit", lambda: self.exit_code is not None, TIMEOUT_S, 0.01)
        return self.exit_code

    def stop(self, signal="KILL"):
        """Returns the exit code. Fails if the process has panicked at any time."""
        if self.exit_code is None:
            self.guest.run(f"kill -{signal} {self.pid} || true")
        assert self.wait() != EXIT_PANIC, "".join(self.lines[-10:])
        return self.exit_code


class Member:
    """A server in a guest. With `directory="/tmp"`, the disk does not affect it. `flags` are as in `harness.member_flags`."""

    def __init__(self, guest, index=0, directory="/data", **flags):
        self.guest, self.name = guest, flags.pop("name", f"m{index}")
        self.port, peer_port = guest.ports[2 * index : 2 * index + 2]
        self.data_dir = f"{directory}/{self.name}"
        # Through the host, so that other guests reach it too.
        self.peer_url = f"http://10.0.2.2:{peer_port}"
        self.flags = {
            "data_dir": self.data_dir, "listen_client_urls": f"http://0.0.0.0:{self.port}",
            "listen_peer_urls": f"http://0.0.0.0:{peer_port}", "cores": 2,
        } | flags  # fmt: skip

    def spawn(self, limits={}, **flags):
        """`limits` are the arguments of `Process`."""
        arguments = harness.member_flags(self.name, url(self.port), self.peer_url, **self.flags | flags)
        self.process = Process(self.guest, self.name, shlex.join(["cored", *arguments]), self.data_dir.startswith("/data"), **limits)

    def start(self, limits={}, **flags):
        self.spawn(limits, **flags)
        self.process.wait_for(harness.READY)
        return self

    def stop(self, signal="KILL"):
        return self.process.stop(signal)

    def try_call(self, path, **request):
        """Returns the response, or None if the request fails."""
        return call(self.port, f"/v3/{path}", request, TIMEOUT_S)

    def call(self, path, **request):
        """Retries a request until it succeeds."""
        return self.guest.wait(path, lambda: self.try_call(path, **request))

    def ctl(self, *arguments):
        """Runs `coredctl` on the host. Returns whether it has succeeded."""
        return self.spawn_ctl(*arguments).wait() == 0

    def spawn_ctl(self, *arguments):
        timeouts = [f"--{kind}-timeout={TIMEOUT_S}s" for kind in ("dial", "command")]
        command = [self.guest.binaries / "coredctl", f"--endpoints={url(self.port)}", *timeouts, *arguments]
        return harness.Process(command, self.guest.directory / "coredctl.log")
