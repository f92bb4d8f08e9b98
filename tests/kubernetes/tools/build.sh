#!/bin/bash
# Builds Kubernetes' programs into DIR, in the version that go.mod pins. Programs that are up to date are kept.
#
# Usage: build.sh DIR PROGRAM…     for example: build.sh target/kubernetes kube-apiserver kubeadm
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd)
[ $# -ge 2 ] || { echo "usage: build.sh DIR PROGRAM…" >&2 && exit 2; }
mkdir -p "$1"
DIR=$(cd "$1" && pwd)
shift
# shellcheck source=tests/kubernetes/tools/flags.sh
source "$HERE/flags.sh"

exec 9> "$DIR/.lock"
flock 9
inputs=$({ go version && cat "$HERE"/{go.mod,go.sum,flags.sh,build.sh}; } | sha256sum)
packages=()
for program in "$@"; do
  if [ ! -x "$DIR/$program" ] || [ "$(cat "$DIR/.$program.inputs" 2> /dev/null)" != "$inputs" ]; then
    packages+=("k8s.io/kubernetes/cmd/$program")
  fi
done
[ ${#packages[@]} -gt 0 ] || exit 0

# Downloads the modules. At the priority of the build, a busy machine would make its TLS handshakes time out.
go -C "$HERE" list -deps "${packages[@]}" > /dev/null

# Without these, the programs report v0.0.0, from which kubeadm cannot choose a version of etcd.
version=$(go -C "$HERE" list -m -f '{{.Version}}' k8s.io/kubernetes)
IFS=. read -r major minor _ <<< "${version#v}"
ldflags="-s -w"
for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
  ldflags+=" -X $package.gitVersion=$version -X $package.gitMajor=$major -X $package.gitMinor=$minor"
done

# A program appears under its name only when it is complete. After an interruption, Go's cache has the finished packages.
rm -rf "$DIR/.partial"
nice -n 19 go -C "$HERE" build "${BUILD_FLAGS[@]}" -ldflags="$ldflags" -o "$DIR/.partial/" "${packages[@]}"
for program in "${packages[@]##*/}"; do
  rm -f "$DIR/.$program.inputs"
  mv "$DIR/.partial/$program" "$DIR/$program"
  echo "$inputs" > "$DIR/.$program.inputs"
done
rmdir "$DIR/.partial"
