"""A headless Chromium for scripts, driven over pipes with the DevTools protocol.

It needs Chromium (Debian's package `chromium`; set CHROMIUM to use another binary).
"""

import base64
import json
import os
import select
import shutil
import subprocess
import time

BINARY = os.environ.get("CHROMIUM", "chromium")
# Generous, for busy machines. Only a failing test waits this long.
TIMEOUT_S = 120
PHONE = (390, 844)


def missing():
    """Returns why the browser is unavailable, or None if it is installed."""
    return None if shutil.which(BINARY) else f"{BINARY} is not installed"


def until(condition, what, found=lambda: ""):
    """Waits until `condition` is true."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}; found: {found()}"
        time.sleep(0.05)


class Browser:
    """A browser with one tab. It exits at the end of the `with` block."""

    def __init__(self, directory, environment=None):
        (their_in, our_out), (our_in, their_out) = os.pipe(), os.pipe()
        flags = ["--headless", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars", "--remote-debugging-pipe"]
        # It must not contact its makers.
        flags += ["--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
        # Chromium's sandbox does not work for root.
        flags += ["--no-sandbox"] * (os.geteuid() == 0)
        command = f'exec "$@" --user-data-dir="$0" about:blank 3<&{their_in} 4>&{their_out}'
        self.log = f"{directory}/browser.log"
        with open(self.log, "w", encoding="utf-8") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", command, f"{directory}/browser", BINARY, *flags],
                pass_fds=(their_in, their_out), stdout=log, stderr=log, env=environment,
            )  # fmt: skip
        os.close(their_in)
        os.close(their_out)
        self.out, self.into = our_out, our_in
        self.buffer, self.calls, self.session, self.errors = b"", 0, None, []

    def __enter__(self):
        targets = self.call("Target.getTargets")["targetInfos"]
        tab = next(target["targetId"] for target in targets if target["type"] == "page")
        self.session = self.call("Target.attachToTarget", targetId=tab, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait(TIMEOUT_S)

    def call(self, method, **parameters):
        self.calls += 1
        message = {"id": self.calls, "method": method, "params": parameters}
        if self.session:
            message["sessionId"] = self.session
        os.write(self.out, json.dumps(message).encode() + b"\0")
        while True:
            response = self.receive()
            if response.get("id") == self.calls:
                assert "error" not in response, f"{method}: {response['error']}"
                return response["result"]
            # This includes Content-Security-Policy violations.
            if response["method"] == "Runtime.exceptionThrown" or (
                response["method"] == "Log.entryAdded" and response["params"]["entry"]["level"] == "error"
            ):
                self.errors.append(response["params"])

    def receive(self):
        while b"\0" not in self.buffer:
            assert select.select([self.into], [], [], TIMEOUT_S)[0], "the browser does not respond"
            chunk = os.read(self.into, 1 << 20)
            assert chunk, f"the browser exited: {open(self.log, encoding='utf-8').read()}"
            self.buffer += chunk
        message, self.buffer = self.buffer.split(b"\0", 1)
        return json.loads(message)

    def open(self, url):
        self.call("Page.navigate", url=url)

    def run(self, script):
        """Runs JavaScript in the page and returns its result."""
        response = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, f"{script}: {response['exceptionDetails']}"
        return response["result"].get("value")

    def wait_for(self, text, place="body"):
        """Waits until the page shows a text."""
        script = f"document.querySelector({json.dumps(place)})?.innerText ?? ''"
        until(lambda: text in self.run(script), f"{text!r} in {place}", lambda: self.run(script))

    def click(self, text):
        """Clicks on the button with this text. A trailing `…` matches any suffix."""
        name = json.dumps(text.removesuffix("…"))
        fits = f"e.innerText.startsWith({name})" if text.endswith("…") else f"e.innerText === {name}"
        find = f"[...document.querySelectorAll('button')].find(e => {fits})"
        until(lambda: self.run(f"!!{find}"), f"a button {text!r}", lambda: self.run("document.body.innerText"))
        self.run(f"{find}.click()")

    def drag(self, points, finger=False):
        """Presses the mouse or a finger at the first point, moves it over the others and releases it."""
        kinds = ["Pressed", *["Moved"] * (len(points) - 1), "Released"]
        for kind, (x, y) in zip(kinds, [*points, points[-1]]):
            if finger:
                touches = [] if kind == "Released" else [{"x": x, "y": y}]
                kind = {"Pressed": "touchStart", "Moved": "touchMove", "Released": "touchEnd"}[kind]
                self.call("Input.dispatchTouchEvent", type=kind, touchPoints=touches)
            else:
                held = int(kind != "Released")
                self.call("Input.dispatchMouseEvent", type=f"mouse{kind}", x=x, y=y, button="left", buttons=held, clickCount=1)

    def emulate(self, size, scheme, scale=1):
        """Sets the size of the window and the color scheme."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.call("Emulation.setEmulatedMedia", features=features)
        width, height = size
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=size == PHONE,
        )  # fmt: skip

    def screenshot(self, path, height, quality=80):
        """Saves a WebP screenshot of the top of the page."""
        width = self.run("document.documentElement.clientWidth")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        response = self.call(
            "Page.captureScreenshot", format="webp", quality=quality, clip=clip, captureBeyondViewport=True
        )  # fmt: skip
        with open(path, "wb") as file:
            file.write(base64.b64decode(response["data"]))
