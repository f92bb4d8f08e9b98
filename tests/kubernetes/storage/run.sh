#!/bin/bash
# Runs the storage tests of Kubernetes (package storage/etcd3 of k8s.io/apiserver, unchanged) against single members.
# go.mod pins the versions, and replaces the etcd that these tests embed with server/embed, which starts cored.
#
# Usage: run.sh [CORED [TEST FLAGS…]]     for example: run.sh target/debug/cored -test.run TestWatch -test.v
# Without arguments it only builds the tests, which takes about six CPU minutes the first time.
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd)
TESTS=$HERE/../../../target/kubernetes-storage.test
PACKAGE=k8s.io/apiserver/pkg/storage/etcd3
# shellcheck source=tests/kubernetes/tools/flags.sh
source "$HERE/../tools/flags.sh"

# Downloads the modules. At the priority of the build, a busy machine would make its TLS handshakes time out.
go -C "$HERE" list -test -deps "$PACKAGE" > /dev/null
nice -n 19 go -C "$HERE" test -c -vet=off "${BUILD_FLAGS[@]}" -ldflags='-s -w' -o "$TESTS" "$PACKAGE"
[ $# -gt 0 ] || exit 0
CORED=$(realpath "$1")
export CORED
# Some tests allow 100 ms for several writes, and expect that the server does not sync. cored always does.
if [ "$(df --output=avail -BG /dev/shm | tr -dc 0-9)" -gt 2 ]; then export TMPDIR=/dev/shm; fi
cd "$(go -C "$HERE" list -f '{{.Dir}}' "$PACKAGE")"
unset GOGC
exec "$TESTS" -test.timeout=10m "${@:2}"
