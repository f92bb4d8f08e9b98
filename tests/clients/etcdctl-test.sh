#!/bin/bash
# Runs the usual etcdctl commands and checks their output.
# Usage: etcdctl-test.sh ETCDCTL HOST:PORT. It needs a server whose data may be changed.
set -uo pipefail
export LC_ALL=C
CTL=$(realpath "${1:?usage: etcdctl-test.sh ETCDCTL HOST:PORT}")
export ETCDCTL_ENDPOINTS=${2:?usage: etcdctl-test.sh ETCDCTL HOST:PORT}
AT="etcdctl-test/$$/"
DIR=$(mktemp -d)
WATCHERS=()
trap 'for pid in "${WATCHERS[@]:-}"; do [ -n "$pid" ] && kill "$pid" 2>/dev/null; done; rm -rf "$DIR"' EXIT
passed=0 failed=0

ctl() { timeout 20 "$CTL" "$@"; }

# expect NAME PATTERN COMMAND…: the whole output matches the extended regular expression.
expect() {
  local name=$1 pattern=$2 out
  shift 2
  out=$("$@" 2>&1)
  if [[ $out =~ ^$pattern$ ]]; then
    passed=$((passed + 1))
  else
    failed=$((failed + 1))
    printf 'FAIL %s\n  got  %q\n  want %s\n' "$name" "$out" "$pattern"
  fi
}

# until_line FILE PATTERN: waits for a line that matches.
until_line() {
  for _ in $(seq 400); do
    grep -Eq -- "$2" "$1" 2>/dev/null && return 0
    sleep 0.05
  done
  failed=$((failed + 1))
  printf 'FAIL %s never contained %s:\n%s\n' "$1" "$2" "$(cat "$1")"
  return 1
}

NL=$'\n'
expect 'put' 'OK' ctl put "${AT}a" 1
expect 'put from standard input' 'OK' bash -c "echo -n two | '$CTL' put '${AT}b'"
expect 'get' "${AT}a${NL}1" ctl get "${AT}a"
expect 'get value' 1 ctl get "${AT}a" --print-value-only
expect 'get prefix' "${AT}a${NL}1${NL}${AT}b${NL}two" ctl get --prefix "$AT"
expect 'get keys' "${AT}a${NL}${NL}${AT}b" ctl get --prefix "$AT" --keys-only
expect 'get count' ".*\"Count\" : 2.*" ctl get --prefix "$AT" --count-only -w fields
expect 'get limit, sorted' "${AT}b${NL}two" ctl get --prefix "$AT" --limit 1 --order DESCEND
expect 'get from key' ".*${AT}b${NL}two.*" ctl get --from-key "${AT}b"
expect 'get json' '\{"header":\{"cluster_id":[0-9]+,"member_id":[0-9]+,"revision":[0-9]+,"raft_term":[0-9]+\},"kvs":\[\{.*"version":1,"value":"MQ=="\}\],"count":1\}' ctl get "${AT}a" -w json
expect 'get stream' ".*two.*" ctl get --stream --prefix "$AT"
REV=$(ctl get "${AT}a" -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
expect 'put prev' "OK${NL}${AT}a${NL}1" ctl put "${AT}a" 2 --prev-kv
expect 'get at an old revision' "${AT}a${NL}1" ctl get "${AT}a" --rev "$REV"
expect 'put ignore value' 'OK' ctl put "${AT}a" --ignore-value
expect 'txn' "SUCCESS${NL}${NL}OK${NL}${NL}${AT}c${NL}3" ctl txn <<TXN
value("${AT}a") = "2"

put ${AT}c 3
get ${AT}c

put ${AT}c never

TXN
expect 'txn, else' "FAILURE${NL}${NL}1" ctl txn <<TXN
version("${AT}a") > "9"

put ${AT}c never

del ${AT}c

TXN
expect 'del' 1 ctl del "${AT}b"
expect 'del prefix' "1${NL}${AT}a${NL}2" ctl del --prefix "$AT" --prev-kv
expect 'del nothing' 0 ctl del "${AT}a"
expect 'error text' '.*etcdserver: mvcc: required revision is a future revision.*' ctl get "${AT}a" --rev $((REV + 100000))

"$CTL" watch --prefix "$AT" --rev "$REV" --prev-kv >"$DIR/watch" 2>&1 &
WATCHERS+=($!)
until_line "$DIR/watch" '^DELETE$'
expect 'put' 'OK' ctl put "${AT}live" yes
until_line "$DIR/watch" '^yes$' && passed=$((passed + 1))
expect 'compaction' "compacted revision $REV" ctl compaction "$REV"
expect 'compaction again' '.*required revision has been compacted.*' ctl compaction "$REV"

LEASE=$(ctl lease grant 300 | sed -n 's/lease \([0-9a-f]*\) granted with TTL(300s)/\1/p')
expect 'lease put' 'OK' ctl put "${AT}leased" x --lease "$LEASE"
expect 'lease timetolive' "lease $LEASE granted with TTL\(300s\), remaining\(2[0-9][0-9]s\), attached keys\(\[${AT}leased\]\)" ctl lease timetolive "$LEASE" --keys
expect 'lease keep-alive' "lease $LEASE keepalived with TTL\(300\)" ctl lease keep-alive --once "$LEASE"
expect 'lease list' ".*$LEASE.*" ctl lease list
expect 'lease revoke' "lease $LEASE revoked" ctl lease revoke "$LEASE"
expect 'revoking deleted the key' '' ctl get "${AT}leased"

expect 'lock' "held${NL}.*" bash -c "'$CTL' lock '${AT}lock' -- sh -c 'echo held; env | grep ETCD_LOCK_KEY'"
"$CTL" elect "${AT}elect" me >"$DIR/elect" 2>&1 &
WATCHERS+=($!)
until_line "$DIR/elect" '^me$' && passed=$((passed + 1))
expect 'elect listen' "${AT}elect/[0-9a-f]+${NL}me.*" timeout 3 "$CTL" elect --listen "${AT}elect"

expect 'member list' '[0-9a-f]+, started, [^,]+, http[^,]+, http[^,]+, false' ctl member list
expect 'endpoint health' ".*is healthy: successfully committed proposal.*" ctl endpoint health
expect 'endpoint status' '.*3\.7\.5.*' ctl endpoint status -w table
expect 'endpoint hashkv' ".*, [0-9]+, [0-9]+" ctl endpoint hashkv
# Depending on the build of etcdctl, protobuf's text form has one or two spaces.
expect 'alarm list' '' ctl alarm list
expect 'alarm raised' '.*"alarms":\[\{"memberID":"5", *"alarm":"NOSPACE"\}\].*' curl -s -X POST \
  "http://$ETCDCTL_ENDPOINTS/v3/maintenance/alarm" -d '{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"5"}'
expect 'alarm list, raised' 'memberID:5 +alarm:NOSPACE *' ctl alarm list
expect 'put while full' '.*etcdserver: mvcc: database space exceeded.*' ctl put "${AT}full" 1
expect 'lease grant while full' '.*etcdserver: mvcc: database space exceeded.*' ctl lease grant 300
expect 'del while full' 0 ctl del "${AT}full"
expect 'endpoint status while full' '.*alarm:NOSPACE.*' ctl endpoint status
expect 'alarm disarm' 'memberID:5 +alarm:NOSPACE *' ctl alarm disarm
expect 'alarm list, disarmed' '' ctl alarm list
expect 'put after disarming' 'OK' ctl put "${AT}full" 1
expect 'defrag' "Finished defragmenting etcd member.*" ctl defrag
expect 'auth status' "Authentication Status: false${NL}AuthRevision: 1" ctl auth status
echo "etcdctl: $passed passed, $failed failed"
[ "$failed" = 0 ]
