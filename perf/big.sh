#!/bin/bash
# Measures what takes too long for perf/compare.sh: large stores, checkpoints and compaction under load, limited
# memory, and long runs. Writes a report.
#
# Usage: perf/big.sh [--row ROW]… [--cored PATH] [--loadgen PATH] [--etcd-dir DIR] [--quick] [--rounds N] [--seconds N]
#                    [--minutes N] [--dir DIR] [--report FILE] [--cored-flags "…"] [--keep]
#
#   --row ROW         start, disk, checkpoint, compaction, memory, memory-fill or soak; may be repeated (default: all)
#   --cored PATH      the server (target/release/cored)
#   --loadgen PATH    the load generator (target/release/cored-loadgen)
#   --etcd-dir DIR    directory that perf/get-etcd.sh has filled; the row compaction then measures etcd as well
#   --quick           small stores and one short round, to check that everything works
#   --rounds N        number of rounds of the rows checkpoint and compaction (5)
#   --seconds N       length of a measurement (15)
#   --minutes N       length of the soak (20)
#   --dir DIR         directory for the data, on the disk to measure, with 20 GB free (a new directory in target/perf)
#   --report FILE     the report (perf/reports/DATE-big.md)
#   --keep            do not delete the data
#
# The rows start, memory and memory-fill need root, to drop the kernel's caches and to create a memory cgroup.
set -euo pipefail
cd "$(dirname "$0")/.."
ROOT=$PWD
# shellcheck source=perf/servers.sh
. perf/servers.sh

ETCD_DIR='' CORED=target/release/cored LOADGEN=target/release/cored-loadgen
ROWS=() ROUNDS=5 SECONDS_EACH=15 MINUTES=20 DIR='' REPORT='' CORED_FLAGS='' KEEP=''
# Keys of 8 bytes and values of 256: 264 bytes each.
START_KEYS=(1000000 10000000) REDO_PUTS=900000 DISK_KEYS=4000000 CHECKPOINT_KEYS=9500000 RATE=3000
WARMUP=2 REVISIONS=1000000 MEMORY_KEYS=12000000 MEMORY_MIB=1024 MEMORY_FLAGS='' SOAK_KEYS=200000 SOAK_RATE=3000
QUOTA=68719476736
COMMAND_LINE="perf/big.sh $*"
while [ $# -gt 0 ]; do
  case $1 in
    --row) ROWS+=("$2") && shift ;;
    --etcd-dir) ETCD_DIR=$2 && shift ;;
    --cored) CORED=$2 && shift ;;
    --loadgen) LOADGEN=$2 && shift ;;
    --rounds) ROUNDS=$2 && shift ;;
    --seconds) SECONDS_EACH=$2 && shift ;;
    --minutes) MINUTES=$2 && shift ;;
    --dir) DIR=$2 && shift ;;
    --report) REPORT=$2 && shift ;;
    --cored-flags) CORED_FLAGS=$2 && shift ;;
    --quick)
      ROUNDS=1 SECONDS_EACH=3 MINUTES=1
      START_KEYS=(100000) REDO_PUTS=50000 DISK_KEYS=200000 CHECKPOINT_KEYS=400000 REVISIONS=50000
      MEMORY_KEYS=1500000 MEMORY_MIB=256 MEMORY_FLAGS='--checkpoint-wal-bytes 33554432'
      ;;
    --keep) KEEP=yes ;;
    *) usage ;;
  esac
  shift
done
[ ${#ROWS[@]} -gt 0 ] || ROWS=(start disk checkpoint compaction memory memory-fill soak)
CORED=$(absolute "$CORED")
LOADGEN=$(absolute "$LOADGEN")
[ -z "$ETCD_DIR" ] || ETCD_DIR=$(absolute "$ETCD_DIR")
REPORT=${REPORT:-perf/reports/$(date +%Y-%m-%d-%H%M)-big.md}
begin

# ---- Requests ------------------------------------------------------------------------------------

post() { # server path [json]
  curl -sSf --max-time 3600 "127.0.0.1:${CLIENT_PORTS[$1]}/v3/$2" -d "${3:-{\}}"
}

metric() { # server name
  curl -sSf "127.0.0.1:${CLIENT_PORTS[$1]}/metrics" | awk -v name="$2" '$1 == name { printf "%.0f\n", $2 }'
}

revision() { # server
  post "$1" kv/range '{"key": "MA==", "count_only": true}' |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["header"]["revision"])'
}

checkpoints() { # directory: the number of checkpoints made so far
  grep -c 'created a checkpoint' "$DIR/cored-$1.log" || true
}

# Runs a command and prints how many seconds it took.
seconds_of() {
  local ns
  ns=$(date +%s%N)
  "$@" > /dev/null
  ns=$(($(date +%s%N) - ns))
  printf '%d.%09d\n' $((ns / 1000000000)) $((ns % 1000000000))
}

fill() { # server keys [prefix]: writes the keys as fast as possible, then makes a checkpoint
  by_loadgen "$1" "${3:-}fill" fill fill --keys "$2" --clients 64 --conns 10
  post "$1" maintenance/defragment > /dev/null
}

open_puts() { # server row keys: puts at a fixed rate, since a closed loop would hide queueing delay
  by_loadgen "$1" "$2" put put --rate "$RATE" --clients 2000 --conns 10 --keys "$3" --patience 60s \
    --duration "${SECONDS_EACH}s" --warmup "${WARMUP}s"
}

# ---- Rows ----------------------------------------------------------------------------------------

timed_start() { # row directory: time from the start of the process, with empty caches, to the first linearizable read
  local numbers drop=()
  [ ! -w /proc/sys/vm/drop_caches ] || drop=(--drop-caches)
  rm -f "$DIR/first" && mkfifo "$DIR/first"
  start cored "$2" "$ROOT/perf/measure.py" start --port "${CLIENT_PORTS[cored]}" --result-pipe "$DIR/first" "${drop[@]}" --
  read -r numbers < "$DIR/first"
  # shellcheck disable=SC2086 # word splitting is intended
  note "$1" cored $numbers "caches_dropped=${#drop[@]}" "log_mib=${LOG_MIB:-0}"
}

row_start() {
  local before
  for keys in "${START_KEYS[@]}"; do
    choose_ports cored
    start cored "start-$keys"
    await cored
    fill cored "$keys" "start-$keys-"
    for ROUND in 1 2 3; do
      stop cored
      LOG_MIB=0 timed_start "start-$keys-clean" "start-$keys"
      before=$(metric cored etcd_disk_wal_write_bytes_total)
      load cored fill --keys "$REDO_PUTS" --clients 16 --conns 10 --seed "$ROUND" > /dev/null
      LOG_MIB=$((($(metric cored etcd_disk_wal_write_bytes_total) - before) >> 20))
      stop cored KILL
      timed_start "start-$keys-killed" "start-$keys"
      # Make a checkpoint, so that the next round begins with a short log.
      post cored maintenance/defragment > /dev/null
    done
    ROUND=1
    stop cored KILL
    rm -rf "$DIR/cored-start-$keys"
  done
}

# Disk space of a store without history, after half of its keys were overwritten and a quarter deleted.
row_disk() {
  local first live_keys=$((DISK_KEYS * 3 / 4))
  choose_ports cored
  start cored disk
  await cored
  fill cored "$DISK_KEYS" disk-
  load cored put --requests $((DISK_KEYS / 2)) --clients 1000 --conns 10 --keys "$DISK_KEYS" > /dev/null
  # Key names are numbers with eight digits. Delete the last quarter, in batches small enough for one request.
  for ((first = live_keys; first < DISK_KEYS; first += 100000)); do
    post cored kv/deleterange "$(python3 -c "
import base64
name = lambda number: base64.b64encode(b'%08d' % number).decode()
print('{\"key\": \"%s\", \"range_end\": \"%s\"}' % (name($first), name(min($first + 100000, $DISK_KEYS))))")" > /dev/null
  done
  post cored kv/compaction "{\"revision\": \"$(revision cored)\", \"physical\": true}" > /dev/null
  post cored maintenance/defragment > /dev/null
  note disk cored "logical_mib=$(python3 -c "print($live_keys * 264 / 2**20)")" \
    "image_mib=$(settled_mib "$DIR/cored-disk/member/checkpoint")" "all_mib=$(disk_mib "$DIR/cored-disk")"
  stop cored
  rm -rf "$DIR/cored-disk"
}

row_checkpoint() {
  local builder before
  choose_ports cored
  start cored checkpoint
  await cored
  fill cored "$CHECKPOINT_KEYS" checkpoint-
  for ROUND in $(seq "$ROUNDS"); do
    before=$(checkpoints checkpoint)
    open_puts cored checkpoint-without "$CHECKPOINT_KEYS"
    [ "$(checkpoints checkpoint)" = "$before" ] || echo "a checkpoint was made in a window without one" >&2
    # Puts to random keys change nearly all blocks, so nearly the whole image is written. Build checkpoints back to
    # back until the measurement is over; the last build finishes after it.
    rm -f "$DIR/stop"
    until [ -e "$DIR/stop" ]; do seconds_of post cored maintenance/defragment; done > "$DIR/builds" &
    builder=$!
    open_puts cored checkpoint-during "$CHECKPOINT_KEYS"
    touch "$DIR/stop"
    wait "$builder"
    note checkpoint-builds cored "builds=$(wc -l < "$DIR/builds")" "build_s=$(head -n 1 "$DIR/builds")" \
      "image_mib=$(settled_mib "$DIR/cored-checkpoint/member/checkpoint")"
  done
  ROUND=1
  stop cored KILL
  rm -rf "$DIR/cored-checkpoint"
}

row_compaction() {
  local servers=(cored) revision
  [ -z "$ETCD_DIR" ] || servers=(etcd cored)
  for server in "${servers[@]}"; do
    choose_ports "$server"
    start "$server" compaction
    await "$server"
    for ROUND in $(seq "$ROUNDS"); do
      load "$server" put --requests "$REVISIONS" --warmup 0s --clients 1000 --conns 10 --keys 100000 > /dev/null
      # Background work of these puts, such as a checkpoint, must not be measured.
      settled_mib "$DIR/$server-compaction" > /dev/null
      open_puts "$server" compaction-before 100000
      # Read the revision before the measurement starts, since this costs CPU.
      revision=$(revision "$server")
      {
        sleep "$WARMUP"
        seconds_of post "$server" kv/compaction "{\"revision\": \"$revision\", \"physical\": true}" \
          > "$DIR/compaction_s"
      } &
      local compaction=$!
      open_puts "$server" compaction-during 100000
      wait "$compaction"
      note compaction-took "$server" "compaction_s=$(cat "$DIR/compaction_s")"
      open_puts "$server" compaction-after 100000
    done
    ROUND=1
    stop "$server" KILL
    rm -rf "$DIR/$server-compaction"
  done
}

# Creates a cgroup (version 1 or 2) that limits the memory of its processes, including the page cache.
make_group() {
  if [ -d /sys/fs/cgroup/memory ]; then
    GROUP=/sys/fs/cgroup/memory/cored-perf-$$ LIMIT=memory.limit_in_bytes PEAK=memory.max_usage_in_bytes
    KILLS=memory.oom_control
  else
    GROUP=/sys/fs/cgroup/cored-perf-$$ LIMIT=memory.max PEAK=memory.peak KILLS=memory.events
  fi
  mkdir "$GROUP" && echo $((MEMORY_MIB << 20)) > "$GROUP/$LIMIT" ||
    { echo "$ME: cannot create a memory cgroup, the rows about memory are skipped" >&2 && return 1; }
}

clean_up() { [ ! -d "${GROUP:-/nowhere}" ] || rmdir "$GROUP"; }

start_in_group() { # directory
  # shellcheck disable=SC2016 # expanded by the inner shell
  start cored "$1" bash -c 'echo $$ > "$0/cgroup.procs" && exec "$@"' "$GROUP"
}

# Records whether the server survived the limit. If it exited, the key count is 0.
note_group() { # row
  local alive=0 keys=0
  if kill -0 "${PIDS[cored]}" 2> /dev/null; then
    alive=1
    keys=$(post cored kv/range '{"key": "AA==", "range_end": "AA==", "count_only": true}' |
      python3 -c 'import json, sys; print(json.load(sys.stdin).get("count", 0))') || true
  fi
  note "$1" cored "alive=$alive" "keys=${keys:-0}" "peak_mib=$(($(cat "$GROUP/$PEAK") >> 20))" "limit_mib=$MEMORY_MIB" \
    "oom_kills=$(awk '$1 == "oom_kill" { print $2 }' "$GROUP/$KILLS")"
}

# A store three times as large as its memory limit. It is filled without the limit and then serves within it.
row_memory() {
  make_group || return 0
  local CORED_FLAGS="$CORED_FLAGS $MEMORY_FLAGS"
  choose_ports cored
  start cored memory
  await cored
  fill cored "$MEMORY_KEYS" memory-
  stop cored
  # Pages that are cached already are not charged to the cgroup, so drop them.
  sync
  echo 3 > /proc/sys/vm/drop_caches
  start_in_group memory
  await cored || true
  memory_load memory-get range range
  memory_load memory-put put put
  memory_load memory-mix all mix --mix put=50,range=50
  note_group memory-served
  stop cored KILL
  rm -rf "$DIR/cored-memory"
  clean_up
}

memory_load() { # row kind arguments…
  by_loadgen cored "$@" --keys "$MEMORY_KEYS" --clients 50 --conns 10 --patience 60s --duration "$((2 * SECONDS_EACH))s"
}

# The same, but also filled within the limit.
row_memory-fill() {
  make_group || return 0
  local CORED_FLAGS="$CORED_FLAGS $MEMORY_FLAGS"
  choose_ports cored
  start_in_group memory
  await cored
  # If the server was killed, the report shows it, and the next row still runs.
  fill cored "$MEMORY_KEYS" memory-within- || true
  memory_load memory-within-get range range
  note_group memory-filled
  stop cored KILL
  rm -rf "$DIR/cored-memory"
  clean_up
}

# All kinds of load for a long time: no acknowledged write may be lost, and memory and disk use must not grow.
row_soak() {
  local seconds=$((MINUTES * 60)) jobs=()
  local CORED_FLAGS="$CORED_FLAGS --checkpoint-wal-bytes 33554432 --auto-compaction-retention 1m"
  choose_ports cored
  start cored soak
  await cored
  local common=(--duration "${seconds}s" --warmup 0s --patience 120s --key-size 12)
  by_loadgen cored soak-mix all mix --mix put=60,txn-cas=20,delete=15,range=5 --rate "$SOAK_RATE" --clients 500 \
    --keys "$SOAK_KEYS" --key-prefix m/ --verify "${common[@]}" &
  jobs+=($!)
  by_loadgen cored soak-watch event watch --rate 100 --clients 100 --watchers 100 --streams 10 --keys 1000 \
    --key-prefix w/ "${common[@]}" &
  jobs+=($!)
  by_loadgen cored soak-keepalive lease-keepalive lease-keepalive --rate 100 --clients 100 "${common[@]}" &
  jobs+=($!)
  perf/soak.py leases --out "$RESULTS" --row soak-leases --server cored --seconds "$seconds" \
    --port "${CLIENT_PORTS[cored]}" &
  jobs+=($!)
  perf/soak.py sample --out "$RESULTS" --row soak-sample --server cored --seconds "$seconds" \
    --pid "${PIDS[cored]}" --dir "$DIR/cored-soak" &
  jobs+=($!)
  # Each load reports its own errors. If the server has died, all of them do.
  for job in "${jobs[@]}"; do wait "$job" || true; done
  note soak-made cored "checkpoints=$(checkpoints soak)" "compacted=$(metric cored etcd_debugging_mvcc_compact_revision)" \
    "revision=$(metric cored etcd_debugging_mvcc_current_revision)"
  stop cored
  local verified=0
  "$CORED" verify "$DIR/cored-soak" || verified=$?
  note soak-verify cored "code=$verified"
  rm -rf "$DIR/cored-soak"
}

echo "data in $DIR, results in $REPORT"
for row in "${ROWS[@]}"; do
  echo "-- $row"
  "row_$row"
done
python3 perf/big_report.py "$RESULTS" --command "$COMMAND_LINE" --dir "$DIR" --cored "$CORED" \
  --etcd "${ETCD_DIR:+$ETCD_DIR/etcd}" --seconds "$SECONDS_EACH" --rounds "$ROUNDS" > "$REPORT.new"
mv "$REPORT.new" "$REPORT"
echo "written: $REPORT"
