#!/bin/bash
# Installs the applications for tests/programs/run.py into DIR. Needs no root and installs nothing system-wide.
# Usage: get.sh DIR
#
# Existing applications are kept. If one cannot be installed, the script installs the others and exits with 1.
# Needs Go 1.27, Python 3.15 with pip, and micromamba.
set -uo pipefail
HERE=$(cd "$(dirname "$0")" && pwd)
mkdir -p "${1:?usage: get.sh DIR}"
DIR=$(cd "$1" && pwd)
export GOTOOLCHAIN=${GOTOOLCHAIN:-local}
STATUS=0

# get NAME COMMAND…: runs the command unless DIR/NAME exists.
get() {
  local name=$1 started=$SECONDS
  shift
  if [ -e "$DIR/$name" ]; then
    echo "$name: kept"
  elif "$@"; then
    echo "$name: $((SECONDS - started)) s"
  else
    echo "$name: unavailable"
    rm -rf "${DIR:?}/$name"
    STATUS=1
  fi
}

for package in traefik=3.7.1 vault=2.0.1 postgresql=18.6; do
  get "${package%=*}" micromamba create -y -q -p "$DIR/${package%=*}" -c conda-forge "$package"
done
get patroni python3 -m pip install -q --no-cache-dir --no-deps --target="$DIR/patroni" --requirement="$HERE/requirements.txt"
get coredns go -C "$HERE/coredns" build -trimpath -o "$DIR/coredns" .
exit $STATUS
