#!/usr/bin/env python3
"""Follows docs/production.md on four machines, and then uses its web UI and that of `cored dev --secure` in a browser.

Usage: SERVICES=DIR production.py [BINARIES]     By default target/release. It needs root.

BINARIES is a directory with cored, coredctl and cored-loadgen. SERVICES is one into which the packages nginx and
prometheus are unpacked. `cargo xtask tutorials` provides both, and Chromium, certutil and etcdctl.

A machine is a network namespace and a mount namespace with its own /etc, /usr, /var and /run. This process is the
workstation. The page's `sh` blocks run as written, in one shell, and no command may fail. Each line of the `text` block
that follows must be in the output, in any order. IDs, times and versions may differ.
"""

import itertools
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile

import readme
from browser import Browser
from harness import ROOT, Process, print_log_tails, skip, until

PAGE = ROOT / "docs/production.md"
MEMBERS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
OPS = "10.0.0.4"
TIMEOUT_S = 300
# What differs between two runs or two releases.
VARIABLE = re.compile(
    r"\b[0-9a-f]{10,16}\b|\d{4}-\d\d-\d\dT[\d:.]+Z|@\[[\d.]+\]|took = \S+|process \d+|cored-dev-\w+"
    r"|cored (Version: )?\d+\.\d+\.\d+"
)

# $0 is the machine's directory, $1 is SERVICES, and $2 stands in for systemctl. The two packages count as installed.
BOOT = """
cd "$0"
for top in etc usr; do
  mkdir $top $top.work
  mount -t overlay overlay -o "lowerdir=$1/$top:/$top,upperdir=$0/$top,workdir=$0/$top.work" /$top
done
install -D "$2" /usr/local/sbin/systemctl
mkdir -p /etc/systemd/system
find "$1" -name nginx.service -o -name prometheus.service | xargs cp -t /etc/systemd/system
rm -f /etc/nginx/sites-enabled/* /etc/nginx/modules-enabled/*
mkdir -p var/lib/prometheus var/lib/nginx var/log/nginx
mkdir -m 1777 var/tmp
mount --bind var /var
mount -t tmpfs none /run
id prometheus > /dev/null 2>&1 || useradd --system --user-group prometheus
chown prometheus /var/lib/prometheus
echo booted
exec sleep infinity
"""

# Like ssh, it joins its arguments for a shell on the machine, which has none of the caller's environment.
SSH = """#!/bin/bash
if [ "$1" = -n ]; then shift; exec < /dev/null; fi
pid=$(cat "$(dirname "$0")/../$1/pid") && shift
umask 022
exec nsenter --target="$pid" --net --mount env -i PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin \
  bash -c 'sudo() { "$@"; }; '"$*"
"""


def run(*command, **options):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=TIMEOUT_S, **options)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout


def create_machines():
    """Creates a directory for each machine, named by its address, and connects the machines to a bridge."""
    for command in "link set lo up", "link add lan type bridge", "addr add 10.0.0.254/24 dev lan", "link set lan up":
        run("ip", *command.split())
    for index, address in enumerate([*MEMBERS, OPS]):
        directory = pathlib.Path(address).resolve()
        directory.mkdir()
        boot = ["sh", "-ec", BOOT, directory, os.environ["SERVICES"], ROOT / "tests/systemctl.sh"]
        holder = subprocess.Popen(["unshare", "--net", "--mount", *boot], stdout=subprocess.PIPE)
        assert holder.stdout.readline(), f"{address} has not booted"
        (directory / "pid").write_text(str(holder.pid))
        run("ip", "link", "add", f"port{index}", "type", "veth", "peer", "name", "eth0", "netns", holder.pid)
        run("ip", "link", "set", f"port{index}", "master", "lan", "up")
        for command in "link set lo up", f"addr add {address}/24 dev eth0", "link set eth0 up":
            run("nsenter", f"--target={holder.pid}", "--net", "ip", *command.split())


class Workstation:
    """A shell in a home directory with a checkout, as the page expects it."""

    def __init__(self, binaries):
        self.home, tools, self.scratch = (pathlib.Path(name).resolve() for name in ("home", "tools", "scratch"))
        for directory in self.home / "cored/target", tools, self.scratch:
            directory.mkdir(parents=True)
        (self.home / "cored/target/release").symlink_to(binaries)
        (self.home / "cored/deploy").symlink_to(ROOT / "deploy")
        (tools / "etcdctl").symlink_to(pathlib.Path(os.environ.get("CLIENTS_TOOLS", ROOT / "target/clients"), "etcdctl"))
        (tools / "ssh").write_text(SSH)
        (tools / "ssh").chmod(0o755)
        self.environment = {"PATH": f"{tools}:{os.environ['PATH']}", "HOME": str(self.home), "LC_ALL": "C.UTF-8"}
        # The defaults are too short for a busy machine.
        self.environment |= {f"ETCDCTL_{name}_TIMEOUT": "60s" for name in ("DIAL", "COMMAND")}
        self.shell = subprocess.Popen(["bash", "--norc"], stdin=subprocess.PIPE, cwd=self.home, env=self.environment, text=True)
        # Any failure exits the shell, also in a loop or a function.
        self.shell.stdin.write("set -e\n")

    def run(self, script):
        """Runs commands in the shell, and returns their output."""
        source, output, done = (self.scratch / name for name in ("script", "output.log", "done"))
        done.unlink(missing_ok=True)
        # `set -e` ignores a command with `!`.
        source.write_text(re.sub(r"(?m)^! (.*)", r"if \1; then echo 'that should have failed'; exit 1; fi", script) + "\n")
        self.shell.stdin.write(f". '{source}' > '{output}' 2>&1 < /dev/null; touch '{done}'\n")
        self.shell.stdin.flush()
        until(f"the end of\n{script}", lambda: done.exists() or self.shell.poll() is not None, TIMEOUT_S)
        assert done.exists(), f"a command has failed:\n{script}\n--- the output:\n{output.read_text()}"
        return output.read_text()


def normalize(line):
    return VARIABLE.sub("…", " ".join(line.split()))


def check_output(lines, end, output):
    """Compares `output` with the `text` block, if any, after the block whose closing line is `lines[end]`."""
    shown = []
    if lines[end + 1 : end + 3] == ["", "```text"]:
        shown = list(itertools.takewhile(lambda line: line != "```", lines[end + 3 :]))
    printed = [normalize(line) for line in output.split("\n")]
    for line in filter(None, shown):
        assert normalize(line) in printed, f"{PAGE}:{end + 1}: the output lacks\n{line}\n--- it is:\n{output}"
        printed.remove(normalize(line))
    # Other versions of the tools may add warnings.
    if any(printed):
        print("    not on the page:", *filter(None, printed), sep="\n    ")


def follow_page(workstation):
    lines = PAGE.read_text().split("\n")
    for first, block in readme.blocks(PAGE):
        print(f"{PAGE}:{first}: {block[0]}", flush=True)
        check_output(lines, first - 1 + len(block), workstation.run("\n".join(block)))


def check_machines(workstation):
    """The units are valid, keys are private, and each port rejects the certificates that are not meant for it."""
    for address, unit in (MEMBERS[0], "cored"), (OPS, "cored-archive"):
        output = workstation.run(f"on {address} systemd-analyze verify /etc/systemd/system/{unit}.service")
        assert f"{unit}.service" not in output, output
        assert ".key" not in workstation.run(f"on {address} find /etc/cored -perm /o+rwx")
    workstation.run("""
curl -sf --cacert client-ca.crt --cert app.crt --key app.key https://$A:2379/version
! curl -s --cacert client-ca.crt https://$A:2379/version
! curl -s --cacert client-ca.crt --cert member-$B.crt --key member-$B.key https://$A:2379/version
! curl -s --cacert client-ca.crt --cert server-$B.crt --key server-$B.key https://$A:2379/version
! curl -sf http://$A:2381/v3/kv/raw//app/greeting
""")
    output = workstation.run("! openssl s_client -quiet -connect $A:2380 -cert root.crt -key root.key")
    assert "alert unknown ca" in output, output
    served = workstation.run("openssl s_client -connect $A:2379 -cert app.crt -key app.key 2> /dev/null | openssl x509")
    assert served == workstation.run("cat server-$A.crt"), "the member does not use its renewed certificate"


def open_browser(name, home):
    """A browser with the certificates in `home`. It presents its certificate without asking, and verifies all servers."""
    profile = pathlib.Path(name, "browser/Default").resolve()
    profile.mkdir(parents=True)
    selection = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
    (profile / "Preferences").write_text(json.dumps({"profile": {"content_settings": {"exceptions": selection}}}))
    return Browser(profile.parent.parent, {"PATH": os.environ["PATH"], "HOME": str(home)})


def home_with(name, authority=None):
    """A home directory whose browser has no client certificate, and trusts `authority`."""
    home = pathlib.Path(name).resolve()
    (home / ".pki/nssdb").mkdir(parents=True)
    database = ["-d", f"sql:{home}/.pki/nssdb"]
    run("certutil", *database, "-N", "--empty-password")
    if authority:
        run("certutil", *database, "-A", "-n", "authority", "-t", "C,,", "-i", authority)
    return home


def check_rejected(browser, url, error):
    """Every attempt must fail, and one of them with `error`.

    In TLS 1.3, a server rejects a client after the client has completed its handshake. Chromium may then notice the
    closed connection before it reads the alert with the reason.
    """
    closed = [f"net::ERR_{name}" for name in ("CONNECTION_CLOSED", "CONNECTION_RESET", "SOCKET_NOT_CONNECTED")]

    def shows_error():
        found = browser.call("Page.navigate", url=url).get("errorText")
        print(f"{url}: {found}", flush=True)
        assert found in [f"net::{error}", *closed], f"{url}: {found}"
        return found not in closed

    until(f"{error} at {url}", shows_error, TIMEOUT_S)


def use_ui(browser, url, user, password, put):
    """Signs in, reads /app/greeting, and sees it change. `put` writes a value to that key."""
    print(f"{url} as {user}", flush=True)
    put("before")
    error = browser.call("Page.navigate", url=f"{url}#key=/app/greeting").get("errorText")
    assert not error, f"{url}: {error}"
    browser.wait_for("Sign in to see", "main")
    browser.run(f"{{ const f = $('login').elements; f.user.value = '{user}'; f.password.value = '{password}'; f[2].click() }}")
    browser.wait_for("leader", "#members")
    browser.click("Show values")
    browser.wait_for("before", "#value")
    # The page also polls, so a new value alone would not show that a watch gets through.
    browser.run("window.events = watch({ from: '/app/', end: '/app0' }, 0, session.signal); events.next()")
    put("after")
    assert browser.run("events.next().then(it => atob(it.value.events[0].kv.value))") == "after"
    browser.wait_for("after", "#value")


def check_ui(workstation):
    secrets = workstation.home / "cored-secrets"
    password = (secrets / "ann.password").read_text().strip()
    member, proxy = f"https://{MEMBERS[0]}:2379/", f"https://{OPS}/"

    def put(value):
        workstation.run(f"as_app put /app/greeting {value}")

    with open_browser("stranger", home_with("stranger")) as browser:
        check_rejected(browser, member, "ERR_CERT_AUTHORITY_INVALID")
    with open_browser("ann", workstation.home) as browser:
        use_ui(browser, member, "ann", password, put)
    with open_browser("guest", home_with("guest", secrets / "client-ca.crt")) as browser:
        check_rejected(browser, member, "ERR_BAD_SSL_CLIENT_AUTH_CERT")
        use_ui(browser, proxy, "ann", password, put)


def check_proxy(workstation):
    """The proxy lends nobody its identity, even if that is a user's. It also survives the loss of a member."""
    workstation.run("coredctl user add ui-proxy --no-password; coredctl user grant-role ui-proxy root")
    curl = "curl -s --cacert client-ca.crt"
    workstation.run(f"until {curl} -f --cert ui-proxy.crt --key ui-proxy.key https://$A:2379/debug/hot; do sleep 1; done")
    for path in "debug/hot", "debug/slow", "v3/kv/raw//app/greeting", "v3/auth/user/list -d {}":
        output = workstation.run(f"{curl} -H 'Grpcgateway-Accept;' https://$OPS/{path}")
        assert "user name is empty" in output, f"{path}: {output}"
    status = f"{curl} -w '%{{http_code}}' -o /dev/null"
    grpc = f"{status} --http2 -H content-type:application/grpc -d '' https://$OPS/etcdserverpb.KV/Range"
    assert workstation.run(grpc) == "404"

    password = (workstation.home / "cored-secrets/ann.password").read_text().strip()
    login = f"{status} https://$OPS/v3/auth/authenticate -d '{json.dumps({'name': 'ann', 'password': password})}'"
    assert workstation.run(f"{login} -H Origin:https://$OPS") == "200"
    assert workstation.run(f"{login} -H Origin:https://other.example") == "403"
    workstation.run(f"on $A systemctl stop cored; {curl} -f https://$OPS/version")


def check_dev(binaries, workstation):
    """What `cored dev --secure` prints is what the page shows, and works when it is pasted."""
    cluster = Process([binaries / "cored", "dev", "--secure"], "dev.log")
    try:
        cluster.wait_ready(TIMEOUT_S)
        greeting = pathlib.Path("dev.log").read_text()
        lines = PAGE.read_text().split("\n")
        check_output(lines, lines.index("cored dev --secure") + 1, greeting)
        exports = "\n".join(re.findall(r"(?m)^ *export .*", greeting))
        environment = workstation.environment | {"PATH": f"{binaries}:{workstation.environment['PATH']}"}

        def paste(commands):
            return run("bash", "-ec", f"{exports}\n{commands}", env=environment)

        assert paste("etcdctl user list") == paste("coredctl user list") == "app\nroot\n"
        paste("cored-loadgen put --requests 10")

        authority, password = (re.search(rf"/\S+/{name}", greeting)[0] for name in ("client-ca.crt", "root.password"))
        home, export = home_with("developer", authority), re.search("openssl .*", greeting)[0]
        paste(f"{export} -passout pass:secret")
        run("pk12util", "-d", f"sql:{home}/.pki/nssdb", "-i", export.split()[-1], "-W", "secret")
        with open_browser("developer", home) as browser:
            password = pathlib.Path(password).read_text().strip()
            use_ui(browser, "https://localhost:2379/", "root", password, lambda it: paste(f"coredctl put /app/greeting {it}"))
    finally:
        cluster.send_signal(signal.SIGINT)
        cluster.wait(TIMEOUT_S)


def main():
    binaries = pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else ROOT / "target/release").resolve()
    if "PRODUCTION_DIRECTORY" not in os.environ:
        if os.geteuid() != 0:
            return skip("the machines need root")
        if "SERVICES" not in os.environ:
            sys.exit(__doc__)
        # Beside the binaries, because the usual temporary directory may be in memory, where O_DIRECT does not work.
        with tempfile.TemporaryDirectory(dir=binaries, prefix="production.") as directory:
            environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
            # When the first process of these namespaces exits, the kernel kills all others.
            unshare = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
            command = [*unshare, sys.executable, __file__, binaries]
            sys.exit(subprocess.run(command, env=environment | {"PRODUCTION_DIRECTORY": directory}).returncode)
    os.chdir(os.environ["PRODUCTION_DIRECTORY"])
    os.umask(0o022)
    try:
        create_machines()
        workstation = Workstation(binaries)
        follow_page(workstation)
        check_machines(workstation)
        check_ui(workstation)
        check_proxy(workstation)
        check_dev(binaries, workstation)
    except BaseException:
        for directory in ".", "scratch", *pathlib.Path().glob("10.*/var/log"), f"{OPS}/var/log/nginx":
            print_log_tails(directory)
        raise


if __name__ == "__main__":
    main()
