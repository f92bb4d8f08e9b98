# The shell functions for the steps in src/suites.rs. $CACHED is a directory for tools, outside the clone.

# tests ARGUMENT…: runs the tests that the filters among the arguments select. Cargo succeeds if a filter matches nothing,
# for instance after a rename; this fails.
tests() {
  local argument previous='' filters=() list=(--list) names
  for argument; do
    [[ $argument == -* || $previous == --test || $previous == --test-threads ]] || filters+=("$argument")
    previous=$argument
  done
  [ ${#filters[@]} != 0 ] || { echo "no filter in: $*" && return 1; }
  [[ " $* " == *' -- '* ]] || list=(-- --list)
  # Without --ignored, the list has the ignored tests too, although they would not run.
  names=$(cargo test --locked --workspace "$@" "${list[@]}" | sed -n 's/: test$//p')
  if [[ " $* " != *' --ignored '* ]]; then
    names=$(grep -vxFf <(cargo test --locked --workspace "$@" "${list[@]}" --ignored | sed -n 's/: test$//p') <<< "$names") || true
  fi
  for argument in "${filters[@]}"; do
    [[ $names == *"$argument"* ]] || { echo "no test matches $argument in: $*" && return 1; }
  done
  cargo test --locked --workspace "$@"
}

# not_run CHECK: reports a check that could not run. Its suite then fails, unless EXCUSES in src/suites.rs has the check.
not_run() {
  echo "$1" >> "$NOT_RUN"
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
  # In its own session, it is not stopped at the gate's deadline, which would leave a package half installed.
  DEBIAN_FRONTEND=noninteractive setsid --wait flock "$CACHED/apt.lock" sh -c "apt-get update && $install"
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
