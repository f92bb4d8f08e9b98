#!/usr/bin/env python3
"""Writes the report of perf/io.sh: medians over the rounds, and ratios to io_uring within each round."""

import argparse
import datetime
import statistics

from report import COLUMNS, Measurements, facts, number, table

BACKENDS = {
    "uring": "io_uring for all",
    "threads": "epoll, threads write the log",
    "epoll+uring": "epoll, io_uring writes the log",
}
ROWS = {
    "put-1": "put, 1 client",
    "put-1000": "put, 1,000 clients on 100 connections",
    "range-1000": "range of 1 key, 1,000 clients on 100 connections",
}
# Row, measurement, label, and the goal: the maximum ratio to the value with io_uring.
GOALS = [
    ("put-1000", "cpu_us", "put, 1,000 in flight: server CPU (µs)", 1.3),
    ("put-1", "p50_ms", "put, 1 client: p50 (ms)", 1.5),
]


def ratio(found, row, backend, name):
    """The median of the ratios within a round."""
    uring, other = (found.each(row, each, name) for each in ("uring", backend))
    ratios = [other[r] / uring[r] for r in uring.keys() & other.keys() if uring[r]]
    return statistics.median(ratios) if ratios else None


def goals(found):
    for row, name, label, goal in GOALS:
        reached = ratio(found, row, "threads", name)
        verdict = "not measured" if reached is None else "yes" if reached <= goal else "**no**"
        medians = [number(found.median(row, backend, name)) for backend in BACKENDS]
        yield [label, *medians, number(reached), f"≤ {goal} ×", verdict]


def details(found):
    for row, label in ROWS.items():
        for backend, described in BACKENDS.items():
            yield [label, described, *(number(found.median(row, backend, name)) for name, _ in COLUMNS)]
            if backend != "uring":
                yield ["", "ratio", *(number(ratio(found, row, backend, name)) for name, _ in COLUMNS[:-2]), "", ""]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results")
    for name in ("command", "dir", "cored"):
        parser.add_argument("--" + name, required=True)
    for name in ("seconds", "rounds"):
        parser.add_argument("--" + name, type=int, required=True)
    parser.set_defaults(etcd=None)
    options = parser.parse_args()
    found = Measurements(options.results)
    out = [f"# cored with and without io_uring, {datetime.date.today()}", "", *facts(options), "",
           "Keys of 8 bytes, values of 256 bytes. Medians over the rounds. A ratio is the median of the ratios to io_uring within each round.",
           "CPU is that of the server per operation; \"foreign\" is the CPU use of all other processes except the load tool.", "", "## Goals", ""]
    out += table(["", *BACKENDS, "threads : uring", "goal", "met"], goals(found))
    out += ["## All rows", ""]
    out += table(["load", "`--io`", *(label for _, label in COLUMNS)], details(found))
    out += ["## Problems", "", *(f"- {problem}" for problem in [*found.problems()] or ["none"]), ""]
    print("\n".join(out), end="")


if __name__ == "__main__":
    main()
