"""A three-member cluster, the applications that run on it, and the failures that are injected."""

import os
import signal
import threading
import time

from harness import MEMBERS, ROOT, Cluster, Process, b64, call, until

# Built by tests/clients/build.sh.
TOOLS = os.path.abspath(os.environ.get("CLIENTS_TOOLS", ROOT / "target/clients"))
ETCD = f"{TOOLS}/server"


class Members(Cluster):
    def __init__(self, name, binary, members=MEMBERS):
        self.programs = []
        super().__init__(name, binary, members)

    def run(self, name, *command, **options):
        """Starts an application. It is killed when the test finishes."""
        self.programs.append(Process(command, f"{name}.log", **options))
        return self.programs[-1]

    def until(self, what, check):
        """Like `harness.until`, but fails as soon as an application exits."""

        def check_while_running():
            result = check()
            exited = [program.args[0] for program in self.programs if program.poll() is not None]
            assert result or not exited, f"{what}: {exited[0]} exited"
            return result

        return until(what, check_while_running)

    def stop(self, program):
        """Kills an application on purpose, so that `until` does not report its exit."""
        self.programs.remove(program)
        program.kill_and_wait()

    def put(self, **pairs):
        """Writes each pair through whichever member accepts it."""
        for key, value in pairs.items():
            body = {"key": b64(key), "value": b64(value)}
            self.until(f"put {key}", lambda: any(call(port, "/v3/kv/put", body, timeout=5) for port in self.clients))

    def restart(self, signal_number, members):
        for index in members:
            self.processes[index].send_signal(signal_number)
        for index in members:
            self.processes[index].wait()
        for index in members:
            self.processes[index] = self.start(index)
        self.leader()

    def failures(self):
        """Injects one failure after another. Yields a description of each once all members are running again."""
        everyone = range(MEMBERS)
        yield "nothing has failed yet"
        self.restart(signal.SIGKILL, [self.leader()])
        yield "the leader was killed"
        for index in everyone:
            self.restart(signal.SIGTERM, [index])
        yield "each member was restarted"
        self.restart(signal.SIGTERM, everyone)
        yield "all members were restarted together"
        paused = self.processes[self.leader()]
        paused.send_signal(signal.SIGSTOP)
        time.sleep(3)
        paused.send_signal(signal.SIGCONT)
        self.leader()
        yield "the leader was paused for three seconds"
        self.restart(signal.SIGKILL, everyone[::-1])
        yield "all members were killed"

    def kill(self):
        for program in self.programs[:]:
            self.stop(program)
        super().kill()


class Reader(threading.Thread):
    """Polls a number and checks that it never decreases. `read` returns None if there is no response."""

    def __init__(self, read):
        super().__init__(daemon=True)
        self.read, self.latest, self.error, self.stopped = read, -1, None, threading.Event()
        self.start()

    def run(self):
        while not self.stopped.wait(0.02):
            number = self.read()
            if number is not None and number < self.latest:
                self.error = f"returned {number} after {self.latest}"
            self.latest = max(self.latest, -1 if number is None else number)


def check_updates(members, write, read):
    """Checks that `read` returns each number that `write` stores, and never an older one afterwards."""
    reader = Reader(read)
    for number, failed in enumerate(members.failures(), 1):
        started = time.monotonic()
        write(number)
        members.until(f"{failed}, then the application returns {number}", lambda: reader.error or reader.latest == number)
        assert not reader.error, f"{failed}, then the application {reader.error}"
        print(f"  {failed}: the application returned the new number after {time.monotonic() - started:.1f} s", flush=True)
    reader.stopped.set()
    reader.join()
    assert not reader.error, f"the application {reader.error}"
