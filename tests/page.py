#!/usr/bin/env python3
"""Opens a member's status page in a headless browser and uses it as a person would.

Usage: page.py [BINARIES [PICTURES]]     By default target/release, and no pictures.

BINARIES is a directory with cored and coredctl. The script starts three members in a temporary directory. With PICTURES,
it also saves screenshots of the page under load for the README, which takes a minute longer:
`page.py target/release docs/pictures`. They use the system font; Debian's `fonts-noto-core` works well.

See `browser.py` for the browser. Without one, the test is skipped, or fails in CI.
"""

import http.server
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import urllib.request

from browser import TIMEOUT_S, PHONE, Browser, missing, until
from harness import Process, b64, free_ports, member_flags, skip

DESKTOP = (1120, 800)
# Larger pictures make the documentation slow.
PICTURE_BYTES_MAX = 100_000

INJECTION = "<img src=x onerror=document.title='run'>"
LONG = "long/" + "0123456789" * 1000

SERVICES = {
    "cart": ("2.14.1", 3), "catalog": ("5.2.0", 4), "checkout": ("3.8.2", 3), "mail": ("1.9.0", 1),
    "payment": ("4.0.3", 2), "search": ("2.2.7", 3), "web": ("7.31.0", 5),
}  # fmt: skip


class Cluster:
    """Three members. The requests of this script go to `own`, a follower, whose page is tested."""

    def __init__(self, binary, directory):
        self.directory, self.processes, self.headers = directory, {}, {}
        urls = {name: [f"http://localhost:{port}" for port in free_ports(2)] for name in ("m1", "m2", "m3")}
        self.urls = {name: client for name, (client, _) in urls.items()}
        cluster = ",".join(f"{name}={peer}" for name, (_, peer) in urls.items())
        flags = {"initial_cluster": cluster, "metrics": "extensive", "quota_backend_bytes": 8 << 30}
        self.commands = {
            name: [binary, *member_flags(name, client, peer, data_dir=f"{directory}/{name}", **flags)]
            for name, (client, peer) in urls.items()
        }

    def start(self, *names):
        for name in names:
            self.processes[name] = Process(self.commands[name], f"{self.directory}/{name}.log")
        for name in names:
            self.processes[name].wait_ready(TIMEOUT_S)

    def choose(self):
        """Finds a follower."""
        self.own = "m1"
        status = self.post("maintenance/status", {})
        self.own = "m2" if status["leader"] == status["header"]["member_id"] else "m1"

    def post(self, path, request):
        request = urllib.request.Request(f"{self.urls[self.own]}/v3/{path}", json.dumps(request).encode(), self.headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            return json.load(response)

    def put(self, *pairs, **more):
        """Writes keys and their values, at one revision, and returns it."""
        puts = [{"request_put": {"key": b64(key), "value": b64(value), **more}} for key, value in pairs]
        return int(self.post("kv/txn", {"success": puts})["header"]["revision"])

    def metric(self, name):
        with urllib.request.urlopen(f"{self.urls[self.own]}/metrics", timeout=TIMEOUT_S) as response:
            lines = response.read().decode().split("\n")
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def stop(self, *names):
        for name in names:
            self.processes[name].terminate()
        codes = {name: self.processes[name].wait(TIMEOUT_S) for name in names}
        assert not any(codes.values()), f"exit codes: {codes}"


def fill(cluster):
    """Writes the services of a shop, their configuration and their sessions. Returns the last revision."""
    cluster.put(*((f"config/{name}/log-level", "info") for name in SERVICES))
    cluster.put(*((f"sessions/{number:04}/user", f"user {number}") for number in range(120)))
    for at, (name, (version, count)) in enumerate(SERVICES.items()):
        lease = cluster.post("lease/grant", {"TTL": 45 + 30 * at})["ID"]
        for number in range(1, count + 1):
            address = {"address": f"10.0.{at + 3}.{number + 10}:8443", "version": version}
            cluster.put((f"services/{name}/{number}", json.dumps(address)), lease=lease)
    payment = {"timeout_ms": 800, "retries": 2, "providers": ["northbank"], "fraud_check": "strict"}
    cluster.put(("config/checkout/payment", json.dumps(payment)))
    cluster.put(("config/checkout/payment", json.dumps(payment | {"timeout_ms": 1500})))
    payment |= {"timeout_ms": 1500, "retries": 5, "providers": ["northbank", "paylane"]}
    cluster.put(("config/checkout/payment", json.dumps(payment)))
    return cluster.put(("config/checkout/currency", "EUR"))


def check_start(cluster, browser, revision):
    browser.wait_for("Healthy", "#health")
    browser.wait_for(f"revision {revision}", "#health")
    assert browser.run("$('conditions').children.length") == 0
    browser.wait_for("follower\nthis member", "#members")
    browser.wait_for("leader\nconnected", "#members")
    browser.wait_for("round trip", "#members")
    browser.wait_for("services/cart/1", "#leases")
    browser.wait_for("150 keys", "#listed")
    # The latest changes, without a click.
    browser.wait_for("config/checkout/currency", "#events")
    assert "EUR" not in browser.run("document.querySelector('main').textContent"), "a value is shown unasked"
    browser.click("Show values")
    cluster.put(("config/web/banner", "Free delivery until Sunday"))
    browser.wait_for("Free delivery until Sunday", "#events")


def check_keys(cluster, browser):
    # Large directories are paginated.
    browser.click("sessions/")
    browser.click("more")
    browser.wait_for("0119/", "#tree")
    # The list is live, and keeps its expanded folders and pages.
    cluster.put(("sessions/0120/user", ""))
    browser.wait_for("0120/", "#tree")
    browser.wait_for("121 keys", "#about")
    cluster.post("kv/deleterange", {"key": b64("sessions/0120/user")})
    until(lambda: "0120/" not in browser.run("$('tree').innerText"), "a list without the deleted key")
    browser.wait_for("0119/", "#tree")
    browser.click("sessions/")

    # A key's value, its history, and live updates.
    for name in ("config/", "checkout/", "currency"):
        browser.click(name)
    browser.wait_for("EUR", "#value")
    cluster.put(("config/checkout/currency", "CHF"))
    browser.wait_for("CHF", "#value")
    browser.wait_for("2 of 2", "#past")
    browser.run("$('slider').value = 0; $('slider').oninput()")
    browser.wait_for("EUR", "#value")

    browser.click("payment")
    browser.wait_for("3 of 3", "#past")
    browser.run("$('other').value = 'before'; $('other').onchange()")
    browser.wait_for('+   "retries": 5', "#value")


def check_values(cluster, browser):
    """A value is shown as it is stored, with its remaining TTL, and formatting hides no change."""
    value = '{"wei":100000000000000000001,"role":"admin","role":"guest"}'
    cluster.put(("account", value))
    browser.click("account")
    browser.wait_for('"wei": 100000000000000000001,\n  "role": "admin",\n  "role": "guest"', "#value")
    lease = cluster.post("lease/grant", {"TTL": 90_000})["ID"]
    cluster.put(("account", f" {value}"), lease=lease)
    browser.wait_for("2 of 2", "#past")
    browser.run("$('other').value = 'before'; $('other').onchange()")
    browser.wait_for(f"+  {value}", "#value")
    browser.wait_for("TTL 89,", "#about")
    cluster.post("lease/revoke", {"ID": lease})
    browser.wait_for("deleted", "#about")


def check_slow(cluster, browser):
    """Dragging over a chart selects a time range, and only the slow requests in that range are listed."""
    early, late = "reports/monthly", "reports/yearly"
    put_slowly(cluster, early)
    middle = wait_for_chart(browser)
    put_slowly(cluster, late)
    wait_for_chart(browser)
    browser.wait_for(early, "#slow")
    browser.wait_for(late, "#slow")
    browser.wait_for("waited for: quorum", "#slow")

    def edge(chart, part):
        """A point in a chart, from 0 at the left to 1 at the right."""
        browser.run(f"$('{chart}').scrollIntoView({{block: 'center'}})")
        x, y, width = browser.run(f"(b => [b.x, b.y, b.width])($('{chart}').getBoundingClientRect())")
        return x + 1 + part * (width - 2), y + 20

    def lists(listed, missing):
        browser.wait_for("from", "#span")
        browser.wait_for(listed, "#slow")
        until(lambda: missing not in browser.run("$('slow').innerText"), f"a list without {missing}")

    def lists_all():
        browser.wait_for("of the last hour", "#span")
        browser.wait_for(early, "#slow")
        browser.wait_for(late, "#slow")

    # The charts scroll, but too slowly to move the boundary past either request.
    part = browser.run(f"place({middle}) / 100")
    browser.drag([edge("rates", at) for at in (0, part / 2, part)])
    lists(early, late)
    widths = browser.run("Array.from(document.querySelectorAll('.chart rect'), e => e.getBoundingClientRect().width)")
    assert min(widths) > 10, f"the selection is {widths} pixels wide"
    browser.click("Last hour")
    lists_all()
    for end in (lambda: browser.drag([edge("rates", 0.5)]), lambda: press_escape(browser)):
        browser.drag([edge("latencies", at) for at in (1, (1 + part) / 2, part)])
        lists(late, early)
        end()
        lists_all()

    # On a phone, a finger that moves up or down scrolls the page, and selects nothing.
    browser.emulate(PHONE, "dark")
    x, y = edge("latencies", 0.5)
    top = browser.run("scrollY")
    browser.drag([(x + step, y - 10 * step) for step in range(12)], finger=True)
    until(lambda: browser.run("scrollY") > top + 50, "the lower part of the page")
    assert browser.run("selected") is None, "a finger that scrolls has selected a time"
    # The page keeps moving after the finger has left it, and a touch then only stops it.
    is_still = "(async y => { await new Promise(done => setTimeout(done, 200)); return y == scrollY })(scrollY)"
    until(lambda: browser.run(is_still), "the end of the scrolling")
    part = browser.run(f"place({middle}) / 100")
    browser.drag([edge("rates", at) for at in (0, part / 2, part)], finger=True)
    lists(early, late)
    browser.click("Last hour")
    lists_all()
    browser.emulate(DESKTOP, "light")


def put_slowly(cluster, key):
    """Writes a key while the other members are stopped for a moment."""
    others = [process for name, process in cluster.processes.items() if name != cluster.own]
    for process in others:
        process.send_signal(signal.SIGSTOP)
        # The signal is asynchronous: on a busy machine, the other threads could still acknowledge the write.
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
    resume = threading.Timer(0.3, lambda: [process.send_signal(signal.SIGCONT) for process in others])
    resume.start()
    cluster.put((key, ""))
    resume.join()


def wait_for_chart(browser):
    """Waits until the charts have passed the present time, and returns it."""
    now = browser.run("Date.now() / 1000 + 0.5")
    until(lambda: browser.run("charted.until") > now + 0.5, "the next point of the charts")
    return now


def press_escape(browser):
    for kind in ("keyDown", "keyUp"):
        browser.call("Input.dispatchKeyEvent", type=kind, key="Escape", code="Escape", windowsVirtualKeyCode=27)


def check_unusual_keys(cluster, browser):
    """Stored data is rendered as text and does not break the layout."""
    unusual = {INJECTION: INJECTION, b"\xff\0binary": bytes(range(256)), "reversed\u202e": "?", LONG: "x" * 1_000_000}
    cluster.put(*unusual.items())
    browser.click(INJECTION)
    browser.wait_for(INJECTION, "#value")
    assert browser.run("document.title").endswith(" – cored"), "a stored script has run"
    browser.click("\\xff\\x00binary")
    browser.wait_for("000010  10 11 12", "#value")
    browser.click("reversed\\u{202e}")
    browser.wait_for("?", "#value")
    # Keys that would otherwise look alike.
    cluster.put(("twin\n", ""), ("twin\\u{a}", ""), ("twin ", ""), ("twin", "pay\u202e\rno\\u{d}"))
    for name in ("twin\\u{a}", "twin\\\\u{a}", "twin\\u{20}", "twin"):
        browser.click(name)
    browser.wait_for("pay\\u{202e}\\u{d}no\\u{d}", "#value")
    assert browser.run("$('value').querySelectorAll('mark').length") == 2, "stored text looks like an escape"
    browser.click("long/")
    browser.click("0123456789…")
    browser.wait_for("977 KiB", "#about")
    browser.click("Show all")
    until(lambda: browser.run("$('value').textContent.length") == 1_000_000, "the whole value")
    tall = browser.run("Math.max(...Array.from(document.querySelectorAll('#tree button, #name'), e => e.clientHeight))")
    assert tall < 200, f"a long name takes {tall} pixels"
    browser.emulate(PHONE, "dark")
    wide = browser.run("document.documentElement.scrollWidth")
    assert wide <= PHONE[0], f"on a phone the page is {wide} pixels wide"


def check_deleted_key(cluster, browser):
    """A deleted key is listed, and its link shows its last value, even if that is older than the compaction."""
    key = b"old/a b%#\xff"
    cluster.put((key, "last words"))
    compacted = cluster.put(("old/other", ""))
    cluster.post("kv/compaction", {"revision": compacted})
    cluster.post("kv/deleterange", {"key": b64(key)})
    until(lambda: browser.run("compactedRevision()") == compacted, "the compaction")

    def shows_last_value():
        browser.wait_for("2 of 2", "#past")
        browser.wait_for("deleted", "#about")
        browser.run("reveal(true); $('slider').value = 0; $('slider').oninput()")
        browser.wait_for("last words", "#value")

    browser.click("Deleted keys")
    browser.click("old/a b…")
    shows_last_value()
    link = browser.run("$('name').firstChild.href")
    browser.run("history.back()")
    browser.wait_for("Deleted keys", "#name")
    browser.open("about:blank")
    until(lambda: not browser.run("document.title"), "an empty page")
    browser.open(link)
    shows_last_value()


def check_hidden(cluster, browser):
    """A hidden page sends no requests."""
    set_hidden(browser, True)
    until(lambda: browser.run("!isPolling && !isRefreshing"), "the end of the last requests")
    until(lambda: cluster.metric("etcd_debugging_mvcc_watch_stream_total") == 0, "the end of the watch")
    count = browser.run("samples.length")
    browser.run("poll()")
    assert browser.run("samples.length") == count, "the page is hidden but still polls"
    set_hidden(browser, False)
    until(lambda: browser.run("samples.length") > count, "the next request")


def set_hidden(browser, is_hidden):
    browser.run(f"Object.defineProperty(document, 'hidden', {{configurable: true, value: {json.dumps(is_hidden)}}})")
    browser.run("document.dispatchEvent(new Event('visibilitychange'))")


def check_idle(browser):
    """While the store does not change, a poll reads at most the open key, and not the list."""
    browser.run("""{
        const original = fetch;
        window.ranges = [];
        window.fetch = (path, options) => (path === '/v3/kv/range' && ranges.push(options.body), original(path, options));
    }""")

    def is_idle():
        count = browser.run("ranges = []; samples.length")
        until(lambda: browser.run("samples.length") > count + 1, "two polls")
        return "range_end" not in browser.run("ranges.join()")

    # An expired lease or an election makes the page read again.
    until(is_idle, "two polls that do not read the list", lambda: browser.run("ranges"))


def check_gaps(cluster, browser):
    """A value is called the latest only while it is watched, and is read again after a gap."""

    def shows_latest(value):
        browser.wait_for(value, "#value")
        browser.wait_for("the latest", "#when")

    cluster.put(("primary", "host-a"))
    browser.click("primary")
    shows_latest("host-a")
    set_hidden(browser, True)
    assert "latest" not in browser.run("$('when').innerText")
    cluster.put(("primary", "host-b"))
    cluster.post("kv/compaction", {"revision": cluster.put(("other", ""))})
    set_hidden(browser, False)
    shows_latest("host-b")

    browser.click("Watching")
    assert "latest" not in browser.run("$('when').innerText")
    # The next watch stalls without an error.
    browser.run("""{
        const original = fetch;
        window.fetch = (path, options) => (path === '/v3/watch' ? new Promise(() => {}) : original(path, options));
        window.restoreFetch = () => { window.fetch = original };
    }""")
    browser.click("Watch")
    shows_latest("host-b")
    cluster.put(("primary", "host-c"))
    shows_latest("host-c")
    browser.run("restoreFetch()")


def check_restore(cluster, browser, coredctl):
    """After a restore from an older backup, the page shows nothing of the lost history."""

    def run(*arguments):
        result = subprocess.run([coredctl, *arguments], check=False, capture_output=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stderr

    backup = f"{cluster.directory}/backup"
    cluster.put(("restored", "kept"))
    run("--endpoints", cluster.urls[cluster.own], f"--command-timeout={TIMEOUT_S}s", "snapshot", "save", backup)
    cluster.put(("restored", "lost"), ("unsaved", ""))
    browser.click("restored")
    browser.wait_for("lost", "#value")
    browser.wait_for("unsaved", "#tree")
    cluster.stop(*cluster.urls)
    browser.wait_for("may be outdated", "#when")
    for name, command in cluster.commands.items():
        shutil.rmtree(f"{cluster.directory}/{name}")
        identity = [flag for flag in command if flag.startswith(("--name=", "--initial-", "--data-dir="))]
        run("snapshot", "restore", backup, "--keep-revision", *identity)
    cluster.start(*cluster.urls)
    browser.wait_for("kept", "#value")
    browser.wait_for("the latest", "#when")
    browser.wait_for("1 of 1", "#past")
    until(lambda: "unsaved" not in browser.run("$('tree').innerText"), "a list without the lost key")


def check_restart(cluster, browser):
    """The page reports that its member is down, and recovers when it is back."""
    browser.click("currency")
    browser.wait_for("CHF", "#value")
    cluster.stop(cluster.own)
    browser.wait_for("No response", "#health")
    cluster.start(cluster.own)
    browser.wait_for("Healthy", "#health")
    cluster.put(("config/checkout/currency", "NOK"))
    browser.wait_for("NOK", "#value")


def check_missing(cluster, browser):
    """The page reports which members are down, and lists them even without a leader."""
    lost = [name for name in cluster.urls if name != cluster.own]
    cluster.stop(lost[0])
    browser.wait_for("2 of 3 members", "#health")
    browser.wait_for(f"cannot connect to {lost[0]}", "#conditions")
    browser.wait_for("not connected", "#members")
    assert "Healthy" not in browser.run("$('health').innerText"), "a member is missing"
    cluster.processes[lost[1]].kill()
    cluster.processes[lost[1]].wait()
    browser.wait_for("No leader", "#health")
    browser.wait_for("1 of 3 members", "#health")
    for _ in range(2):
        for name in cluster.urls:
            browser.wait_for(name, "#members")
        # A page that is opened now shows the same.
        browser.open(cluster.urls[cluster.own])
        browser.wait_for("No leader", "#health")
    cluster.start(*lost)
    browser.wait_for("Healthy", "#health")
    browser.wait_for("keys", "#listed")


def check_users(cluster, browser):
    """A user sees only the keys that their permissions allow."""
    cluster.post("auth/user/add", {"name": "root", "password": "r"})
    cluster.post("auth/user/grant", {"user": "root", "role": "root"})
    cluster.post("auth/user/add", {"name": "ann", "password": "secret"})
    # Two of the roles overlap, and one has no keys.
    for role, folder in ("shop", "config/checkout"), ("twin", "config/checkout"), ("other", "vacant"):
        cluster.post("auth/role/add", {"name": role})
        permission = {"permType": "READ", "key": b64(f"{folder}/"), "range_end": b64(f"{folder}0")}
        cluster.post("auth/role/grant", {"name": role, "perm": permission})
        cluster.post("auth/user/grant", {"user": "ann", "role": role})
    lease = cluster.post("lease/grant", {"TTL": 90_000})["ID"]
    cluster.put(("config/checkout/currency", "NOK"), ("unreadable", ""), lease=lease)
    cluster.post("auth/enable", {})
    browser.wait_for("Sign in to see", "main")
    sign_in = "{ const f = $('login').elements; f.user.value = 'ann'; f.password.value = '%s'; f[2].click() }"
    browser.run(sign_in % "wrong")
    browser.wait_for("authentication failed", "#loginError")
    browser.run(sign_in % "secret")
    browser.wait_for("3 keys", "#listed")
    for name in ("config/", "checkout/", "currency"):
        browser.click(name)
    browser.click("Show values")
    browser.wait_for("NOK", "#value")
    browser.wait_for("Healthy", "#health")
    browser.wait_for("TTL 89,", "#about")
    browser.wait_for("Some leases have keys that you may not read", "#leases")
    browser.click("Deleted keys")
    browser.wait_for("config/checkout/\nvacant/", "#about")

    # Signing out removes everything, including the responses that arrive afterwards.
    browser.click("currency")
    browser.wait_for("NOK", "#value")
    browser.run("""{
        const original = fetch, released = new Promise(resolve => { window.release = resolve });
        window.held = 0;
        window.fetch = async (path, options) => {
            const response = await original(path, options);
            if (path !== '/v3/kv/range' || !response.ok) return response;
            const body = await response.json();
            held++;
            await released;
            return { ok: true, json: async () => body };
        };
        $('prefix').value = 'config/checkout/';
        void $('prefix').oninput();
    }""")
    browser.click("payment")
    until(lambda: browser.run("held") >= 2, "the responses")
    browser.click("Sign out")
    browser.run("release()")
    shown = "location.href + document.querySelector('main').outerHTML + $('prefix').value + $('login').elements.user.value"
    for word in ("config", "currency", "payment", "NOK", "the latest", "3 keys"):
        assert word not in browser.run(shown), f"{word} remains after signing out"
    browser.run("addEventListener('hashchange', () => { window.wentBack = true }); history.back()")
    until(lambda: browser.run("window.wentBack"), "the previous address")
    assert not browser.run("location.hash"), "the previous address names a key"

    # A user who loses the permission no longer sees the key.
    browser.run(sign_in % "secret")
    for name in ("config/", "checkout/", "currency", "Show values"):
        browser.click(name)
    browser.wait_for("NOK", "#value")
    cluster.headers = {"authorization": cluster.post("auth/authenticate", {"name": "root", "password": "r"})["token"]}
    for role in ("shop", "twin"):
        cluster.post("auth/user/revoke", {"name": "ann", "role": role})
    browser.wait_for("permission denied", "#about")
    browser.wait_for("No keys", "#listed")
    assert not browser.run("$('value').textContent")


def check_other_site(cluster, browser):
    """A page of another origin changes nothing, neither by a script nor by a form."""
    target = cluster.urls[cluster.own]
    write = json.dumps({"key": b64("intruder"), "value": b64("x")})
    page = f"""<form method=post enctype=text/plain action={target}/v3/kv/put>
        <input name='{write[:-1]}, "padding": "' value='"}}'></form>""".encode()

    class Site(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n" + page)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        # Another port of the same host is the same site, but another origin.
        for host in ("localhost", "127.0.0.1"):
            browser.open(f"http://{host}:{site.server_port}")
            until(lambda: browser.run("!!document.querySelector('[name*=padding]')"), "the other site")
            browser.run(f"fetch('{target}/v3/kv/put', {{method: 'POST', mode: 'no-cors', body: '{write}'}}).then(() => 0)")
            browser.run(f"fetch('{target}/v3/kv/raw/intruder', {{method: 'PUT', body: 'x'}}).catch(() => 0)")
            browser.run("document.forms[0].submit()")
            browser.wait_for("--cors")
        site.shutdown()
    assert "kvs" not in cluster.post("kv/range", {"key": b64("intruder")})
    browser.open(target)


def take_pictures(cluster, browser, loadgen, pictures):
    os.makedirs(pictures, exist_ok=True)
    endpoints = ",".join(url.removeprefix("http://") for url in cluster.urls.values())
    load = f"mix --mix range=95,put=4,txn-cas=1 --rate 600 --clients 100 --duration 1h --endpoints {endpoints}"
    load = subprocess.Popen([loadgen, *load.split(), "--keep", "--key-prefix=carts/", "--key-size=16", "--val-size=64", "--quiet"])
    count = browser.run("samples.length")
    try:
        until(lambda: browser.run("samples.length") > count + 30, "a minute of load")
        for scheme in ("light", "dark"):
            path = f"{pictures}/page-{scheme}.webp"
            browser.emulate(DESKTOP, scheme, 1.5)
            height = browser.run("scrollY + $('cluster').getBoundingClientRect().bottom + 24")
            # The best quality that is small enough. At 40, text is still easy to read.
            for quality in (80, 70, 60, 50, 40):
                browser.screenshot(path, height, quality)
                if os.path.getsize(path) < PICTURE_BYTES_MAX:
                    break
            else:
                raise AssertionError(f"{path} is too large")
    finally:
        load.kill()
        load.wait()


def check(cluster, browser, binaries, pictures):
    cluster.start(*cluster.urls)
    cluster.choose()
    revision = fill(cluster)
    browser.emulate(DESKTOP, "light")
    browser.open(cluster.urls[cluster.own])
    check_start(cluster, browser, revision)
    check_keys(cluster, browser)
    check_slow(cluster, browser)
    if pictures:
        take_pictures(cluster, browser, f"{binaries}/cored-loadgen", pictures)
    check_values(cluster, browser)
    check_unusual_keys(cluster, browser)
    check_hidden(cluster, browser)
    assert not browser.errors, browser.errors
    check_gaps(cluster, browser)
    check_restart(cluster, browser)
    check_missing(cluster, browser)
    check_deleted_key(cluster, browser)
    check_restore(cluster, browser, f"{binaries}/coredctl")
    check_idle(browser)
    assert not [error for error in browser.errors if "exceptionDetails" in error], browser.errors
    check_other_site(cluster, browser)
    check_users(cluster, browser)


def main():
    binaries, pictures = (sys.argv[1:] + ["target/release", None][len(sys.argv) - 1 :])[:2]
    if missing():
        return skip(missing())
    # In the directory of the binaries: the usual temporary directory may be in memory, where O_DIRECT does not work.
    with tempfile.TemporaryDirectory(dir=binaries, prefix="page.") as directory:
        cluster = Cluster(os.path.abspath(f"{binaries}/cored"), directory)
        try:
            with Browser(directory) as browser:
                check(cluster, browser, binaries, pictures)
            cluster.stop(*cluster.urls)
        finally:
            for process in cluster.processes.values():
                process.kill()
    print("The page works.")


if __name__ == "__main__":
    main()
