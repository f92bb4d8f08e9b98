#!/bin/bash
# Runs cored with each value of --io under the same loads, alternately and on the same disk, and writes a report: the
# cost of running without io_uring.
#
# Usage: perf/io.sh [--cored PATH] [--loadgen PATH] [--rounds N] [--seconds N] [--dir DIR] [--report FILE] [--keep]
#
#   --cored PATH      the server (target/release/cored)
#   --loadgen PATH    the load generator (target/release/cored-loadgen)
#   --rounds N        how often each row is measured with each value (3)
#   --seconds N       length of a measurement (6)
#   --dir DIR         directory for the data, on the disk to measure (a new directory in target/perf)
#   --report FILE     the report (perf/reports/DATE-io.md)
#   --keep            do not delete the data
set -euo pipefail
cd "$(dirname "$0")/.."
ROOT=$PWD
# shellcheck source=perf/servers.sh
. perf/servers.sh

CORED=target/release/cored LOADGEN=target/release/cored-loadgen
ROUNDS=3 SECONDS_EACH=6 WARMUP=2 DIR='' REPORT='' KEEP=''
COMMAND_LINE="perf/io.sh $*"
while [ $# -gt 0 ]; do
  case $1 in
    --cored) CORED=$2 && shift ;;
    --loadgen) LOADGEN=$2 && shift ;;
    --rounds) ROUNDS=$2 && shift ;;
    --seconds) SECONDS_EACH=$2 && shift ;;
    --dir) DIR=$2 && shift ;;
    --report) REPORT=$2 && shift ;;
    --keep) KEEP=yes ;;
    *) usage ;;
  esac
  shift
done
CORED=$(absolute "$CORED")
LOADGEN=$(absolute "$LOADGEN")
REPORT=${REPORT:-perf/reports/$(date +%Y-%m-%d-%H%M)-io.md}
begin

BACKENDS=(uring threads epoll+uring)
for backend in "${BACKENDS[@]}"; do
  choose_ports "$backend"
  # shellcheck disable=SC2034 # used by start
  CORED_FLAGS="--io $backend"
  start "$backend" main
  await "$backend"
  load "$backend" fill --clients 16 --keys 10000
done

# In three rounds, each value is first, second and third once.
row() { # row kind arguments…
  local offset
  for offset in 0 1 2; do
    by_loadgen "${BACKENDS[(offset + ROUND) % 3]}" "$@" --keys 10000 --duration "${SECONDS_EACH}s" --warmup "${WARMUP}s"
  done
}

for ROUND in $(seq "$ROUNDS"); do
  row put-1 put put --clients 1
  row put-1000 put put --clients 1000 --conns 100
  row range-1000 range range --clients 1000 --conns 100
done
perf/io_report.py "$RESULTS" --command "$COMMAND_LINE" --dir "$DIR" --cored "$CORED" \
  --seconds "$SECONDS_EACH" --rounds "$ROUNDS" > "$REPORT"
echo "$REPORT"
