"""Writes a report in Markdown: the conditions of the run, tables, charts and problems."""

import contextlib
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

from common import ROOT
from common.system import CPUS, cpu_model
from common.volumes import LIMITS
from harness import Process, free_ports, member_flags, url


class Report:
    def __init__(self, title, options):
        self.path = pathlib.Path(options.report)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.header = f"# {title}, {time.strftime('%Y-%m-%d')}\n\n{bullets(conditions(options))}"
        self.charts = {}
        # A problem can be a result, such as an overloaded server. Only a step that raises an error fails the run.
        self.problems = []
        self.has_failed = False
        # The reasons why a verdict could not be reached.
        self.unknown = []

    @contextlib.contextmanager
    def step(self, name):
        """Records an error as a problem instead of raising it, so that the other steps still run."""
        try:
            yield
        except (AssertionError, OSError, subprocess.SubprocessError) as error:
            self.has_failed = True
            self.problems.append(f"{name}: {error}")
            print(self.problems[-1], file=sys.stderr, flush=True)

    def add_chart(self, name, description, svg):
        """Returns the Markdown that shows the chart."""
        file = f"{self.path.stem}.{name}.svg"
        self.charts[file] = svg
        return f"![{description}]({file})"

    def write(self, body):
        """Replaces the report and its charts. A long benchmark also calls this with partial results."""
        text = f"{self.header}\n{body}"
        if self.problems:
            text += f"\n## Problems\n\n{bullets(self.problems)}"
        self.path.write_text(text)
        for old_chart in self.path.parent.glob(f"{self.path.stem}.*.svg"):
            old_chart.unlink()
        for file, svg in self.charts.items():
            self.path.with_name(file).write_text(svg)


def conditions(options):
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    yield f"{CPUS} CPUs ({cpu_model()}) and {memory_gib:.0f} GiB for the servers and the load generator, Linux {os.uname().release}"
    yield f"cored: {release(options.cored)}, commit {commit()}, with {io_methods(options.cored)}"
    if options.baseline:
        yield f"baseline: cored {release(options.baseline)}, with {io_methods(options.baseline)}"
    if "etcd" in options.binaries:
        yield subprocess.check_output([options.binaries["etcd"], "--version"], text=True).splitlines()[0]
    limits = "; ".join(f"*{limit}* is {LIMITS[limit]}" for limit in options.limits)
    yield f"Disk limits: {limits or 'none besides those of the machine'}"
    # Paths mean nothing on another machine.
    arguments = re.sub(r" --(cored|loadgen|etcd-dir|dir|report|baseline)[= ]\S+", "", " ".join(sys.argv[1:]))
    yield f"`perf/run {arguments}`"


def release(binary):
    return re.search(r"cored Version: ([\d.]+)", subprocess.check_output([binary, "--version"], text=True))[1]


def io_methods(binary):
    """Starts a server in the current directory, and returns what it has selected."""
    client, peer = free_ports(2)
    with tempfile.TemporaryDirectory(dir=".") as directory:
        flags = member_flags("probe", url(client), url(peer), data_dir=f"{directory}/data", log_format="json")
        server = Process([binary, *flags], f"{directory}/log")
        try:
            server.wait_ready()
        finally:
            server.kill_and_wait()
        line = re.search(r".*selected the I/O methods.*", pathlib.Path(server.log).read_text())[0]
    return "{sockets} for sockets and {logs} for the WAL".format_map(json.loads(line))


def commit():
    """The commit that is checked out. Reports that earlier runs have overwritten do not count as changes."""
    try:
        head = git("rev-parse", "--short", "HEAD")
        changes = git("status", "--porcelain", "--untracked-files=no", "--", ":!perf/reports")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return f"{head} with changes" if changes else head


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def bullets(items):
    return "".join(f"- {item}\n" for item in items)


def table(heading, rows):
    """A Markdown table that is also aligned in a terminal."""
    rows = [[str(cell) for cell in row] for row in [heading, *rows]]
    label_width, *widths = [max(3, *map(len, column)) for column in zip(*rows)]
    rows.insert(1, ["-" * label_width] + [":".rjust(width, "-") for width in widths])
    text = ""
    for label, *figures in rows:
        cells = [label.ljust(label_width)] + [figure.rjust(width) for figure, width in zip(figures, widths)]
        text += f"| {' | '.join(cells)} |\n"
    return text


def number(value):
    """About three significant digits, or a dash for a missing value."""
    if value is None:
        return "–"
    if value >= 100:
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:.1f}"
    return f"{value:.2f}"


def ratio(value, base):
    return None if value is None or not base else value / base


def goal(label, value, sign, bound):
    """A row with the columns label, measured, goal and met."""
    verdict = "–"
    if value is not None:
        is_met = value <= bound if sign == "≤" else value >= bound
        verdict = "yes" if is_met else "**no**"
    return [label, number(value), f"{sign} {bound}", verdict]
