#!/bin/bash
# Builds etcd 3.7.5 with etcdctl, etcdutl and its load tool `benchmark`, for comparisons with cored.
#
# Usage: perf/get-etcd.sh DIR
#
# Needs only Go and a module proxy. Existing binaries in DIR are kept. Takes about four minutes on two cores.
#
# `go install module@version` rejects modules with `replace` directives, and all modules of etcd have them. If they
# are dependencies of a module of our own, Go ignores these directives, and the commands can be built.
set -euo pipefail

VERSION=v3.7.5

mkdir -p "${1:?usage: get-etcd.sh DIR}"
OUT=$(cd "$1" && pwd)
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

build() { # binary module version package
  local binary=$1 module=$2 version=$3 package=$4
  if [ -x "$OUT/$binary" ]; then
    echo "$binary: kept"
    return
  fi
  echo "$binary: building $package $version"
  mkdir -p "$WORK/$binary/nothing"
  cd "$WORK/$binary"
  printf 'module go.etcd.io/etcd/tests/v3\n' > nothing/go.mod
  go mod init "$binary" 2> /dev/null
  # etcd's modules require its tests, which are not published. Nothing that we build uses them, so an empty module is
  # enough.
  go mod edit -replace go.etcd.io/etcd/tests/v3=./nothing -require "$module@$version"
  if ! go build -mod=mod -trimpath -o "$OUT/$binary.new" "$package" > log 2>&1; then
    tail -n 20 log >&2
    return 1
  fi
  mv "$OUT/$binary.new" "$OUT/$binary"
}

build etcd go.etcd.io/etcd/server/v3 "$VERSION" go.etcd.io/etcd/server/v3
build etcdctl go.etcd.io/etcd/etcdctl/v3 "$VERSION" go.etcd.io/etcd/etcdctl/v3
build etcdutl go.etcd.io/etcd/etcdutl/v3 "$VERSION" go.etcd.io/etcd/etcdutl/v3
build benchmark go.etcd.io/etcd/v3 "$VERSION" go.etcd.io/etcd/v3/tools/benchmark

"$OUT/etcd" --version | sed -n 1p
"$OUT/etcdctl" version | sed -n 1p
"$OUT/etcdutl" version | sed -n 1p
"$OUT/benchmark" --help > /dev/null && echo "benchmark $VERSION"
