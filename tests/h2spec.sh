#!/bin/bash
# Checks the server's HTTP/2 with all cases of h2spec.
# Usage: h2spec.sh SERVER   SERVER is the path of a `cored` binary. Needs Go.
set -euo pipefail
SERVER=$(realpath "${1:?usage: h2spec.sh SERVER}")
TOOLS=${CLIENTS_TOOLS:-$(cd "$(dirname "$0")/.." && pwd)/target/clients}
HARNESS=$(dirname "$0")/harness.py
mkdir -p "$TOOLS"
[ -x "$TOOLS/h2spec" ] ||
  GOBIN=$TOOLS GOFLAGS= GOTOOLCHAIN=local go install github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible

DIR=$(mktemp -d "$TOOLS/run.XXXXXX")
trap 'kill $PID 2> /dev/null || true; wait; rm -rf "$DIR"' EXIT
read -r PORT HTTP_PORT PEER_PORT < <("$HARNESS" ports 3)
URL=http://127.0.0.1
# Without a limit on streams, h2spec would skip the case that exceeds it.
"$SERVER" --data-dir "$DIR/data" --log-level error --max-concurrent-streams 1000 \
  --listen-client-http-urls "$URL:$HTTP_PORT" $("$HARNESS" flags default "$URL:$PORT" "$URL:$PEER_PORT") &
PID=$!
for _ in $(seq 100); do
  curl -sf "$URL:$HTTP_PORT/health" > /dev/null && break
  sleep 0.1
done
check() {
  "$TOOLS/h2spec" -h 127.0.0.1 -P /health -o 5 "$@" > "$DIR/log" || { cat "$DIR/log"; exit 1; }
  tail -n 1 "$DIR/log"
}
# The second port also speaks HTTP/1.1, so it responds to an invalid HTTP/2 preface with text.
check -p "$HTTP_PORT" generic hpack http2/3.5/1 http2/4 http2/5 http2/6 http2/7 http2/8
check -p "$PORT" http2/3.5
