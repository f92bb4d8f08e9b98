#!/bin/bash
# Creates the cluster and the archive that tests/integration/old_cluster.rs opens. make.sh runs it. It works with the
# binaries of 0.2 and later:
#
#   tests/releases/cluster.sh target/release/cored     # writes tests/releases/VERSION.cluster.tar.gz
#
# The keys and leases are those of make.sh, and authentication is enabled. m2 was killed at revision 10, and m0 and m1
# at revision 16. In between, the user bob was deleted and carl was added. The native backup has revision 10, and the
# archive the revisions from 8 on.
set -euo pipefail
SERVER=$(realpath "${1:?usage: cluster.sh CORED}")
cd "$(dirname "$0")"
VERSION=$("$SERVER" --version | sed -n 's/^cored Version: //p')
# The peer URLs are part of the data, so the test listens at the same ones.
HOSTS=(127.9.0.1 127.9.0.2 127.9.0.3)
CLUSTER=m0=http://${HOSTS[0]}:11380,m1=http://${HOSTS[1]}:11380,m2=http://${HOSTS[2]}:11380
URL=http://${HOSTS[0]}:11379
# The usual temporary directory may be in memory, where O_DIRECT does not work.
DIR=$(mktemp -d -p .)
PIDS=()
trap 'kill -9 "${PIDS[@]}" 2>/dev/null || true; rm -rf "$DIR"' EXIT

for at in 0 1 2; do
  client=http://${HOSTS[at]}:11379 peer=http://${HOSTS[at]}:11380
  "$SERVER" --name "m$at" --data-dir "$DIR/m$at" --lanes 2 --cores 2 --bcrypt-cost 4 --initial-cluster "$CLUSTER" \
    --listen-client-urls "$client" --advertise-client-urls "$client" --election-timeout 5000 \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" >"$DIR/m$at.log" 2>&1 &
  PIDS+=($!)
done
for at in 0 1 2; do ../harness.py wait "${PIDS[at]}" "$DIR/m$at.log"; done

retry() {
  for _ in $(seq 600); do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.2
  done
  echo "gave up on: $*" >&2
  tail "$DIR"/*.log >&2
  return 1
}
b() { printf %s "$1" | base64 -w0; }
# Prints nothing until authentication is enabled.
token() { curl -s "$URL/v3/auth/authenticate" -d '{"name": "root", "password": "root"}' | sed -n 's/.*"token": *"\([^"]*\)".*/\1/p'; }
post() { curl -sf -H "Authorization: $(token)" "$URL/v3/$1" -d "$2" >/dev/null; }
put() { post kv/put "{\"key\": \"$(b "$1")\", \"value\": \"$(b "$2")\", \"lease\": \"${3:-0}\"}"; }
delete() { post kv/deleterange "{\"key\": \"$(b "$1")\"}"; }
user() { post auth/user/add "{\"name\": \"$1\", \"password\": \"$1\"}" && post auth/user/grant "{\"user\": \"$1\", \"role\": \"$2\"}"; }
checkpoint() { for host in "${HOSTS[@]}"; do URL=http://$host:11379 post maintenance/defragment '{}'; done; }
CTL=("${SERVER%/*}/coredctl" --endpoints "$URL" --user root:root --dial-timeout 60s --command-timeout 60s)

post auth/role/add '{"name": "root"}'
post auth/role/add '{"name": "reader"}'
post auth/role/grant "{\"name\": \"reader\", \"perm\": {\"permType\": \"READ\", \"key\": \"$(b a)\"}}"
user root root
user ann reader
user bob reader
post auth/enable '{}'
for key in a b c d e; do put $key one; done                     # revisions 2 to 6
put big "$(printf '%070000d' 7)"                                # 7
post lease/grant '{"ID": "71", "TTL": "1000000"}'
put leased one 71                                               # 8
checkpoint
"${CTL[@]}" archive "$DIR/archive" >"$DIR/archiver.log" 2>&1 &
PIDS+=($!)
retry grep -qi 'snapshot.* 8' "$DIR/archiver.log"
put a two                                                       # 9
delete b                                                        # 10
post kv/compaction '{"revision": "8", "physical": true}'
checkpoint
# 0.2 has only the native format, and no flag for it.
"${CTL[@]}" snapshot save --native "$DIR/backup" || "${CTL[@]}" snapshot save "$DIR/backup"
kill -9 "${PIDS[2]}"
retry post kv/range "{\"key\": \"$(b a)\"}"
put a three                                                     # 11
delete c                                                        # 12
post auth/user/delete '{"name": "bob"}'
user carl reader
post lease/grant '{"ID": "72", "TTL": "1000000"}'
put leased two 72                                               # 13
post lease/grant '{"ID": "73", "TTL": "1000000"}'
put revoked one 73                                              # 14
post lease/revoke '{"ID": "73"}'                                # 15
post kv/txn "{\"success\": [{\"request_put\": {\"key\": \"$(b d)\", \"value\": \"$(b two)\"}},
  {\"request_put\": {\"key\": \"$(b f)\", \"value\": \"$(b one)\"}}]}"          # 16
# The archivers have no common way to say that they have copied the users.
sleep 30
kill "${PIDS[3]}"
wait "${PIDS[3]}" || true
post kv/compaction '{"revision": "10"}'
kill -9 "${PIDS[0]}" "${PIDS[1]}"
wait 2>/dev/null || true
cat "$DIR/archiver.log"

# The reserve is recreated at startup. Logs are mostly zeros, which the archive stores as holes.
find "$DIR" \( -name reserve -o -name lock -o -name '*.spare' \) -delete
mkdir "$DIR/sparse"
cp -r --sparse=always --preserve=timestamps "$DIR"/{m0,m1,m2,archive,backup} "$DIR/sparse"
tar --sparse --owner=0 --group=0 -C "$DIR/sparse" -czf "$VERSION.cluster.tar.gz" m0 m1 m2 archive backup
ls -l "$VERSION.cluster.tar.gz"
