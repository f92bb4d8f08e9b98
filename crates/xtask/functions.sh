# The shell functions for the steps in src/suites.rs. $CACHED is a directory for tools, outside the clone.

# tests ARGUMENT…: runs selected tests. Cargo succeeds if a filter matches nothing, for instance after a rename; this fails.
tests() {
  local output
  output=$(mktemp target/xtask/logs/tests.XXXXXX)
  cargo test --locked --workspace "$@" | tee "$output"
  grep -q '^test result: ok. [1-9]' "$output" || { echo "no test matches: $*" && return 1; }
  rm "$output"
}

# readme PREFIX: runs the README's first command with this prefix, verbatim.
readme() {
  local line
  line=$(grep -m 1 "^$1" README.md) || { echo "README.md has no command '$1'" && return 1; }
  bash -c "$line"
}

# debian COMMAND PACKAGE: installs the package unless the command exists. That needs root.
debian() {
  command -v "$1" && return
  local install="apt-get install -y --no-install-recommends $2"
  DEBIAN_FRONTEND=noninteractive flock "$CACHED/apt.lock" sh -c "apt-get update && $install"
}

# Unpacks promtool into $CACHED/prometheus, because installing its package starts a server. Later releases of Debian have a
# separate package.
promtool_from_debian() (
  PATH=$PATH:$CACHED/prometheus/usr/bin
  exec 9> "$CACHED/apt.lock" && flock 9
  command -v promtool && exit
  [ $EUID != 0 ] || apt-get update
  cd "$(mktemp -d "$CACHED/prometheus.XXXXXX")"
  apt-get download promtool || apt-get download prometheus
  dpkg -x ./*.deb . && rm ./*.deb && mv -T "$PWD" "$CACHED/prometheus"
)

# unpack_debian NAME PACKAGE…: unpacks packages and their missing dependencies into $CACHED/NAME, so that no service starts.
unpack_debian() (
  directory=$CACHED/$1
  shift
  exec 9> "$CACHED/apt.lock" && flock 9
  [ ! -d "$directory" ] || exit 0
  apt-get update
  cd "$(mktemp -d "$directory.XXXXXX")"
  apt-get download "$@" $(apt-get -s install --no-install-recommends "$@" | awk '/^Inst / { print $2 }')
  for package in ./*.deb; do dpkg -x "$package" .; done
  rm ./*.deb && mv -T "$PWD" "$directory"
)

# conda NAME PACKAGE…: installs packages from conda-forge into $CACHED/NAME, unless the same versions are there.
conda() (
  directory=$CACHED/$1
  shift
  exec 9> "$CACHED/conda.lock" && flock 9
  [ "$(cat "$directory/installed" 2> /dev/null)" != "$*" ] || exit 0
  rm -rf "$directory"
  micromamba create -y -q -p "$directory" -c conda-forge "$@" && echo "$*" > "$directory/installed"
)

# release_from_git VERSION COMMIT: puts that commit's binaries and chart into $CACHED/release-VERSION, unless they are there.
# Optimizing would take far longer than the tests.
release_from_git() (
  [ ! -d "$CACHED/release-$1" ] || exit 0
  git cat-file -e "$2" 2> /dev/null || git fetch --depth 1 origin "$2"
  sources=$(mktemp -d "$CACHED/sources.XXXXXX")
  trap 'rm -rf "$sources"' EXIT
  git archive "$2" | tar -x -C "$sources"
  cd "$sources"
  CARGO_PROFILE_DEV_OPT_LEVEL=0 nice -n 19 cargo build --locked --target-dir target
  mkdir built && cp -rL target/debug/cored{,ctl} deploy/chart built && mv -T built "$CACHED/release-$1"
)
