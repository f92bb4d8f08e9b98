#!/bin/bash
# Starts a server on free ports in a new directory, and tests it with etcd's Go client, plain HTTP and etcdctl. For
# cored, also tests backups from etcd to cored and back.
# Usage: run.sh [SERVER]   SERVER is the path of a `cored` or `etcd` binary; by default, cored is built.
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd)
ROOT=$(cd "$HERE/../.." && pwd)
TOOLS=${CLIENTS_TOOLS:-$ROOT/target/clients}
HARNESS=$ROOT/tests/harness.py

SERVER=${1:-}
if [ -z "$SERVER" ]; then
  cargo build --manifest-path "$ROOT/Cargo.toml" --release --bin cored --bin coredctl
  SERVER=${CARGO_TARGET_DIR:-$ROOT/target}/release/cored
fi
"$HERE/build.sh" "$TOOLS"

# The usual temporary directory may be in memory, where O_DIRECT does not work.
DIR=$(mktemp -d "$TOOLS/run.XXXXXX")
PIDS=()
finish() {
  status=$?
  kill "${PIDS[@]}" 2>/dev/null || true
  wait "${PIDS[@]}" 2>/dev/null || true
  if [ $status != 0 ]; then
    echo "--- the end of the last server's log" >&2
    tail -n 40 "$DIR/log" >&2
  fi
  rm -rf "$DIR"
  exit $status
}
trap finish EXIT

# start FLAG…: starts a server without data. Sets CLIENT to its client port and PID to its process ID.
start() {
  local peer
  # Otherwise the previous server's log could count as readiness.
  rm -f "$DIR/log"
  read -r CLIENT peer < <("$HARNESS" ports 2)
  "$SERVER" $("$HARNESS" flags under-test "http://127.0.0.1:$CLIENT" "http://127.0.0.1:$peer") \
    --data-dir "$DIR/$CLIENT.etcd" "$@" >"$DIR/log" 2>&1 &
  PID=$!
  PIDS+=("$PID")
  "$HARNESS" wait "$PID" "$DIR/log"
}

case $(basename "$SERVER") in cored*) export CLIENTS_SERVER=cored ;; esac
# This is etcd's default, but not cored's.
start --cors '*'
export CLIENTS_ENDPOINT=127.0.0.1:$CLIENT CLIENTS_PID=$PID
(cd "$HERE" && "$TOOLS/clients.test" -test.timeout 10m)
"$HERE/etcdctl-test.sh" "$TOOLS/etcdctl" "$CLIENTS_ENDPOINT"
(cd "$HERE" && CLIENTS_RESTRICTED=1 "$TOOLS/clients.test" -test.timeout 10m -test.run '^Test(Lease|Mutex|Election)')
kill -0 "$PID" || { echo "the server exited during the client tests" >&2; exit 1; }
# This server runs without io_uring, as in most containers. etcd ignores the variable.
CORED_IO=threads start --bcrypt-cost 4 --auth-token-ttl 6
(cd "$HERE/auth" && CLIENTS_ENDPOINT=127.0.0.1:$CLIENT "$TOOLS/auth.test" -test.timeout 10m)
"$HERE/tls-test.sh" "$SERVER" "$TOOLS/tls.test" "$TOOLS/etcdctl"
# A build writes cored and coredctl into the same directory.
case $(basename "$SERVER") in cored*)
  "$HERE/backup-test.sh" "$SERVER" "$(dirname "$SERVER")/coredctl" "$TOOLS/server" "$TOOLS/etcdctl" "$TOOLS/etcdutl"
  ;;
esac
