"""The command line of a benchmark."""

import argparse
import os

from common import ROOT


class Parser(argparse.ArgumentParser):
    """Has the flags that all benchmarks take."""

    def __init__(self, name, description):
        super().__init__(f"perf/run {name}", description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        self.name = name
        self.quick_defaults = {}
        self.set_defaults(etcd_dir=None, baseline=None, limits=[])
        self.add_argument("--quick", action="store_true", help="a smoke test, whose report goes to --dir")
        self.add_path("--cored", "target/dist/cored", "the server")
        self.add_path("--loadgen", "target/dist/cored-loadgen", "the load generator")
        self.add_path("--dir", "target/perf", "a directory on the disk to measure, for temporary data")
        self.add_argument("--report", type=os.path.abspath, help=f"default: perf/reports/{name}.md")

    def add_path(self, flag, default, help):
        self.add_argument(flag, type=os.path.abspath, default=str(ROOT / default), help=f"{help}; default: {default}")

    def add_etcd(self, required):
        help = "the directory that perf/get-etcd.sh has filled"
        if not required:
            help += "; without it, only cored runs"
        self.add_argument("--etcd-dir", type=os.path.abspath, required=required, help=help)

    def add_baseline(self):
        self.add_argument("--baseline", type=os.path.abspath, help="another cored to measure as well, such as the last release")

    def add_size(self, flag, type, default, quick, help):
        """Adds a flag that has another default with --quick."""
        action = self.add_argument(flag, type=type, default=default, help=f"{help}; default: {default}")
        self.quick_defaults[action.dest] = quick

    def parse(self, arguments):
        """Returns the flags' values, and `binaries`: the path of each server to measure, by name."""
        if self.parse_args(arguments).quick:
            self.set_defaults(**self.quick_defaults)
        options = self.parse_args(arguments)
        if not options.report:
            directory = options.dir if options.quick else ROOT / "perf/reports"
            options.report = f"{directory}/{self.name}.md"
        options.binaries = {"cored": options.cored}
        if options.baseline:
            options.binaries["baseline"] = options.baseline
        if options.etcd_dir:
            options.binaries["etcd"] = f"{options.etcd_dir}/etcd"
        for binary in [*options.binaries.values(), options.loadgen]:
            if not os.path.exists(binary):
                self.error(f"{binary} does not exist; perf/README.md explains how to build it")
        return options


def integers(text):
    """The type of a flag whose value is a list, such as 1,3."""
    return [int(word) for word in text.split(",")]
