#!/bin/bash
# Backups in both directions: etcd -> coredctl -> cored -> coredctl and etcdctl -> etcd. HashKV, old revisions, leases
# and the last compaction must be preserved. The identity of the members must not.
# Usage: backup-test.sh CORED COREDCTL ETCD ETCDCTL ETCDUTL. It starts and stops its own servers.
set -uo pipefail
export LC_ALL=C
unset ETCDCTL_ENDPOINTS
USAGE='usage: backup-test.sh CORED COREDCTL ETCD ETCDCTL ETCDUTL'
CORED=$(realpath "${1:?$USAGE}") COREDCTL=$(realpath "${2:?$USAGE}")
ETCD=$(realpath "${3:?$USAGE}") ETCDCTL=$(realpath "${4:?$USAGE}") ETCDUTL=$(realpath "${5:?$USAGE}")
HARNESS=$(realpath "$(dirname "$0")/../harness.py")
# In the directory of the binaries: the usual temporary directory may be in memory, where O_DIRECT does not work.
DIR=$(mktemp -d "$(dirname "$ETCDCTL")/backup.XXXXXX")
cd "$DIR" || exit 1
declare -A PIDS=() PORTS=()
passed=0 failed=0

# Kills only the processes that this script has started.
finish() {
  for pid in "${PIDS[@]}"; do kill -9 "$pid" 2>/dev/null; done
  wait 2>/dev/null
  cd / && rm -rf "$DIR"
}
trap finish EXIT

# same NAME WANT GOT: compares two texts.
same() {
  if [ "$2" == "$3" ]; then
    passed=$((passed + 1))
  else
    failed=$((failed + 1))
    printf 'FAIL %s\n' "$1"
    diff <(echo "$2") <(echo "$3") | cut -c 1-500
  fi
}

# expect NAME CODE PATTERN COMMAND…: checks exit code and output of a command.
expect() {
  local name=$1 code=$2 pattern=$3 out found
  shift 3
  out=$("$@" 2>&1)
  found=$?
  if [ $found == "$code" ] && [[ $out =~ $pattern ]]; then
    passed=$((passed + 1))
  else
    failed=$((failed + 1))
    printf 'FAIL %s\n  got  %s %q\n  want %s %s\n' "$name" "$found" "$out" "$code" "$pattern"
  fi
}

# start NAME BINARY: starts a member with the data directory NAME.etcd.
start() {
  local name=$1 port peer
  read -r port peer < <("$HARNESS" ports 2)
  port=${PORTS[$name]:=$port}
  "$2" --name "$name" --data-dir "$name.etcd" \
    --listen-client-urls "http://127.0.0.1:$port" --advertise-client-urls "http://127.0.0.1:$port" \
    --listen-peer-urls "http://127.0.0.1:$peer" --initial-advertise-peer-urls http://localhost:2380 \
    --initial-cluster "$name=http://localhost:2380" >>"$name.log" 2>&1 &
  PIDS[$name]=$!
  for _ in $(seq 300); do
    # `etcdctl endpoint health` needs a user if authentication is enabled.
    curl -fs "http://127.0.0.1:$port/health" >/dev/null && return 0
    kill -0 "${PIDS[$name]}" 2>/dev/null || break
    sleep 0.1
  done
  printf 'FAIL %s did not become healthy\n' "$name"
  tail -n 20 "$name.log"
  exit 1
}

# stop NAME SIGNAL
stop() {
  kill "-$2" "${PIDS[$1]}" && wait "${PIDS[$1]}" 2>/dev/null
  unset "PIDS[$1]"
}

ctl() {
  local port=${PORTS[$1]}
  shift
  timeout 20 "$ETCDCTL" --endpoints "127.0.0.1:$port" "$@"
}

# Prints everything that must be equal in two members with the same state.
state() {
  ctl "$1" endpoint hashkv -w json | grep -oE '"(hash|compact_revision|hash_revision)":-?[0-9]+'
  ctl "$1" get --prefix '' -w json | grep -oE '"(kvs|count)":.*'
  for lease in $(ctl "$1" lease list | tail -n +2 | sort); do
    ctl "$1" lease timetolive "$lease" --keys | sed 's/, remaining([0-9]*s)//'
  done
  for revision in "${@:2}"; do
    ctl "$1" get --prefix '' --rev "$revision" -w json 2>&1 | grep -oE '"kvs":.*|required revision.*'
  done
}

# write NAME SEED: puts, deletions, transactions and leases, with large and empty values.
write() {
  python3 - "$2" "$ETCDCTL" "127.0.0.1:${PORTS[$1]}" <<'PYTHON'
import random, subprocess, sys
seed, ctl, endpoint = sys.argv[1:]
rng = random.Random(seed)
for _ in range(12):
    lines = []
    for key in {"k/%04d" % rng.randrange(400) for _ in range(60)}:
        value = "v" * rng.choice([0, 1, 20, 300, 9000])
        lines.append("del " + key if rng.random() < 0.2 else 'put %s "%s"' % (key, value))
    subprocess.run([ctl, "--endpoints", endpoint, "txn"], input="\n" + "\n".join(lines) + "\n\n\n",
                   text=True, check=True, stdout=subprocess.DEVNULL)
PYTHON
  local lease
  lease=$(ctl "$1" lease grant $((3000 + $2)) | cut -d' ' -f2)
  ctl "$1" put "bound/$2" x --lease "$lease" >/dev/null
  ctl "$1" lease grant $((5000 + $2)) >/dev/null
}

revision() { ctl "$1" endpoint status -w json | grep -oE '"revision":[0-9]+' | head -n 1 | cut -d: -f2; }

# --- from etcd
start one "$ETCD"
write one 1
compacted=$(revision one)
ctl one put 'k/0001' again >/dev/null
ctl one compact "$compacted" >/dev/null
write one 2
ctl one del 'k/0002' >/dev/null
old=$(revision one)
write one 3
expect 'save' 0 'Snapshot saved at one.snap' \
  "$COREDCTL" snapshot save one.snap --endpoints "127.0.0.1:${PORTS[one]}"
for out in simple table json fields; do
  same "status -w $out" "$("$ETCDUTL" snapshot status one.snap -w "$out")" \
    "$("$COREDCTL" snapshot status one.snap -w "$out")"
done
want=$(state one "$old" $((compacted - 1)))

# --- to cored, which is killed before and after its first write
expect 'restore of etcd' 0 'Restored into two.etcd' \
  "$COREDCTL" snapshot restore one.snap --name two --data-dir two.etcd --keep-revision
expect 'a directory that exists' 15 'not empty' \
  "$COREDCTL" snapshot restore one.snap --name two --data-dir two.etcd
expect 'verify what was restored' 0 'intact' "$CORED" verify two.etcd
start two "$CORED"
same 'etcd in cored' "$want" "$(state two "$old" $((compacted - 1)))"
stop two 9
start two "$CORED"
same 'etcd in cored, killed' "$want" "$(state two "$old" $((compacted - 1)))"
write two 4
again=$(revision two)
ctl two compact $((again - 5)) >/dev/null
write two 5
want=$(state two "$again" $((again - 6)))
stop two 9
start two "$CORED"
same 'cored, killed' "$want" "$(state two "$again" $((again - 6)))"
# A restarted member logs the remaining time of each lease until it is renewed, and a snapshot contains that time.
for lease in $(ctl two lease list | tail -n +2); do
  expect 'renew a lease' 0 keepalived ctl two lease keep-alive --once "$lease"
done

# --- and back to etcd
expect 'save from cored' 0 'Snapshot saved' \
  "$COREDCTL" snapshot save two.snap --native --endpoints "127.0.0.1:${PORTS[two]}"
expect 'etcdctl saves from cored' 0 'Snapshot saved' ctl two snapshot save three.snap
hash=$(ctl two endpoint hashkv -w json | grep -oE '"hash":[0-9]+' | cut -d: -f2)
expect 'status of cored' 0 "\"hash\":$hash," "$COREDCTL" snapshot status two.snap -w json
same 'status of what etcdctl saved' "$("$ETCDUTL" snapshot status three.snap -w json)" \
  "$("$COREDCTL" snapshot status three.snap -w json)"
"$COREDCTL" snapshot save four.snap --endpoints "127.0.0.1:${PORTS[two]}" >/dev/null
expect "coredctl saves etcd's format" 0 '' cmp three.snap four.snap
curl -s "http://127.0.0.1:${PORTS[two]}/v3/maintenance/snapshot" -d '{}' | python3 -c '
import base64, json, sys
sys.stdout.buffer.writelines(base64.b64decode(json.loads(line)["result"]["blob"]) for line in sys.stdin)' >json.snap
expect 'the gateway returns the same snapshot' 0 '' cmp three.snap json.snap
expect 'etcdutl restores a backup of cored' 0 '' "$ETCDUTL" snapshot restore three.snap --name four \
  --data-dir four.etcd --initial-cluster four=http://localhost:2380
start four "$ETCD"
same 'cored in etcd' "$want" "$(state four "$again" $((again - 6)))"
write four 6
ctl four compact "$(revision four)" >/dev/null
expect 'etcd keeps working' 0 'Finished defragmenting' ctl four defrag

# --- from cored to cored
expect 'restore of cored' 0 'Restored into five.etcd' \
  "$COREDCTL" snapshot restore two.snap --name five --data-dir five.etcd --keep-revision
start five "$CORED"
same 'cored in cored' "$want" "$(state five "$again" $((again - 6)))"
stop five TERM
expect 'verify a member' 0 'intact' "$COREDCTL" snapshot verify five.etcd
expect 'restore with a bumped revision' 0 'Restored' "$COREDCTL" snapshot restore three.snap --name six \
  --data-dir six.etcd --bump-revision 1000000 --mark-compacted
start six "$CORED"
moved=$((1000000 + $("$COREDCTL" snapshot status three.snap -w json | grep -oE '"revision":[0-9]+' | cut -d: -f2)))
same 'the revision is bumped' "$moved" "$(revision six)"
same 'the keys are unchanged' "$(ctl two get --prefix '')" "$(ctl six get --prefix '')"
expect 'earlier revisions are compacted' 1 'required revision has been compacted' ctl six get k --rev $((moved - 1))
ctl six put k v >/dev/null
same 'the next revision' $((moved + 1)) "$(revision six)"

# --- users and roles, and corrupt snapshots
users() { ctl "$1" user list && ctl "$1" user get ann && ctl "$1" role get reader; }
ctl one user add root:pw >/dev/null && ctl one user grant-role root root >/dev/null
ctl one user add ann:pw >/dev/null && ctl one role add reader >/dev/null
ctl one role grant-permission reader read k/ >/dev/null && ctl one user grant-role ann reader >/dev/null
want=$(users one)
ctl one snapshot save auth.snap >/dev/null 2>&1
expect 'users are kept' 0 'Restored' "$COREDCTL" snapshot restore auth.snap --name seven
start seven "$CORED"
ctl seven put k/9999 x >/dev/null && ctl seven snapshot save seven.snap >/dev/null 2>&1
stop seven 9
"$ETCDUTL" snapshot restore seven.snap --name eight --data-dir eight.etcd \
  --initial-cluster eight=http://localhost:2380 >/dev/null 2>&1
start eight "$ETCD"
same 'users and roles in etcd again' "$want" "$(users eight)"
expect 'authentication can be enabled in etcd' 0 'Authentication Enabled' ctl eight auth enable
expect 'ann cannot write' 1 'permission denied' ctl eight --user ann:pw put k/ x
ctl one auth enable >/dev/null
ctl one --user root:pw snapshot save on.snap >/dev/null 2>&1
expect 'authentication stays enabled' 0 'Restored' "$COREDCTL" snapshot restore on.snap --name nine
start nine "$CORED"
expect 'nobody reads without a password' 1 'user name is empty' ctl nine get k/
expect 'ann reads with her password' 0 '' ctl nine --user ann:pw get k/
expect 'ann still cannot write' 1 'permission denied' ctl nine --user ann:pw put k/ x
expect 'a backup needs the role root' 3 'permission denied' \
  "$COREDCTL" snapshot save no.snap --endpoints "127.0.0.1:${PORTS[nine]}" --user ann:pw
expect 'root can save a backup' 0 'Snapshot saved' \
  "$COREDCTL" snapshot save nine.snap --endpoints "127.0.0.1:${PORTS[nine]}" --user root --password pw
stop nine 9
"$ETCDUTL" snapshot restore nine.snap --name eleven --data-dir eleven.etcd \
  --initial-cluster eleven=http://localhost:2380 >/dev/null 2>&1
start eleven "$ETCD"
expect 'etcd needs the password, too' 1 'user name is empty' ctl eleven get k/
expect 'and accepts it' 0 '' ctl eleven --user ann:pw get k/
stop eleven 9
expect 'users can be omitted' 0 'Restored' "$COREDCTL" snapshot restore nine.snap --name ten --without-auth
start ten "$CORED"
expect 'then anyone can write' 0 'OK' ctl ten put k/ x
for file in one.snap two.snap; do
  python3 - "$file" bad.snap <<'PYTHON'
import sys
data = bytearray(open(sys.argv[1], "rb").read())
data[len(data) // 2] ^= 1
open(sys.argv[2], "wb").write(data)
PYTHON
  for command in 'status bad.snap' 'verify bad.snap' 'restore bad.snap --name bad --without-auth'; do
    # shellcheck disable=SC2086
    expect "$file corrupt: $command" 19 'bad.snap: ' "$COREDCTL" snapshot $command
  done
  head -c 5000 "$file" >bad.snap
  expect "$file truncated" 19 'bad.snap: ' "$COREDCTL" snapshot verify bad.snap
done
expect 'a failed restore leaves no directory' 2 'No such file' ls bad.etcd
expect 'unreachable endpoint' 3 'cannot connect' "$COREDCTL" snapshot save x.snap --endpoints 127.0.0.1:1
expect 'not a backup' 15 'not a backup' "$COREDCTL" snapshot status two.log

echo "$passed passed, $failed failed"
[ "$failed" == 0 ]
