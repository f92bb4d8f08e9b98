#!/bin/bash
# Creates the data directory and the backup that tests/integration/old_data.rs opens. Run it once for each release:
#
#   tests/releases/make.sh target/release/cored     # writes tests/releases/VERSION.{tar,snap}.gz, some KiB
#
# The directory contains versions before and after a checkpoint, two compactions, leases and an alarm. Its member was
# killed. The checkpoint has a delta, and the backup has the state of the checkpoint. cluster.sh adds a cluster with
# users, and its archive.
set -euo pipefail
SERVER=$(realpath "${1:?usage: make.sh CORED}")
cd "$(dirname "$0")"
VERSION=$("$SERVER" --version | sed -n 's/^cored Version: //p')
PORT=${PORT:-12379}
URL=http://127.0.0.1:$PORT
# The usual temporary directory may be in memory, where O_DIRECT does not work.
DIR=$(mktemp -d -p .)
trap 'kill -9 "$PID" 2>/dev/null || true; rm -rf "$DIR"' EXIT

"$SERVER" --name old --data-dir "$DIR/old.etcd" --lanes 2 --cores 2 \
  --listen-client-urls "$URL" --advertise-client-urls "$URL" >"$DIR/log" 2>&1 &
PID=$!
../harness.py wait "$PID" "$DIR/log"

b() { printf %s "$1" | base64 -w0; }
post() { curl -sf "$URL/v3/$1" -d "$2" >>"$DIR/responses"; }
put() { post kv/put "{\"key\": \"$(b "$1")\", \"value\": \"$(b "$2")\", \"lease\": \"${3:-0}\"}"; }
delete() { post kv/deleterange "{\"key\": \"$(b "$1")\"}"; }

for key in a b c d e; do put $key one; done                     # revisions 2 to 6
put big "$(printf '%070000d' 7)"                                # 7
post lease/grant '{"ID": "71", "TTL": "1000000"}'
put leased one 71                                               # 8
post maintenance/defragment '{}'                                # a checkpoint with blocks
put a two                                                       # 9
delete b                                                        # 10
post kv/compaction '{"revision": "8", "physical": true}'
# The backup causes a checkpoint with a delta. The rest is in the logs.
"${SERVER%/*}/coredctl" --endpoints "$URL" snapshot save --native "$DIR/backup"
gzip -9n <"$DIR/backup" >"$VERSION.snap.gz"
put a three                                                     # 11
delete c                                                        # 12
post lease/grant '{"ID": "72", "TTL": "1000000"}'
put leased two 72                                               # 13
post lease/grant '{"ID": "73", "TTL": "1000000"}'
put revoked one 73                                              # 14
post lease/revoke '{"ID": "73"}'                                # 15
post kv/txn "{\"success\": [{\"request_put\": {\"key\": \"$(b d)\", \"value\": \"$(b two)\"}},
  {\"request_put\": {\"key\": \"$(b f)\", \"value\": \"$(b one)\"}}]}"          # 16
post kv/compaction '{"revision": "10"}'
post maintenance/alarm '{"action": "ACTIVATE", "alarm": "NOSPACE"}'
curl -sf "$URL/v3/maintenance/hashkv" -d '{}'
echo
kill -9 "$PID"
wait "$PID" 2>/dev/null || true
# The reserve is recreated at startup. Logs are mostly zeros, which the archive stores as holes.
rm -f "$DIR"/old.etcd/member/{reserve,lock}
cp -r --sparse=always "$DIR/old.etcd" "$DIR/sparse"
tar --sparse --owner=0 --group=0 -C "$DIR" --transform s/^sparse/old.etcd/ -czf "$VERSION.tar.gz" sparse
ls -l "$VERSION.tar.gz"
./cluster.sh "$SERVER"
