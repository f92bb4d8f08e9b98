#!/bin/bash
# Builds what tests/clients/run.sh needs into DIR: etcd, etcdctl, etcdutl, and the tests with etcd's Go client.
# Usage: build.sh DIR
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd)
TOOLS=${1:?usage: build.sh DIR}
export GOFLAGS=${GOFLAGS:-} GOTOOLCHAIN=${GOTOOLCHAIN:-local}

# The go command tries each download only once.
for module in "$HERE" "$HERE/tools"; do
  go -C "$module" mod download || { sleep 5 && go -C "$module" mod download; }
done
mkdir -p "$TOOLS"
# The go command keeps a binary that is up to date, and replaces one of another version.
for tool in server etcdctl etcdutl; do
  go -C "$HERE/tools" build -trimpath -o "$TOOLS/$tool" "go.etcd.io/etcd/$tool/v3"
done
(cd "$HERE" && go vet ./... && go test -c -o "$TOOLS/clients.test" . &&
  go test -c -o "$TOOLS/auth.test" ./auth && go test -c -o "$TOOLS/tls.test" ./tls)
