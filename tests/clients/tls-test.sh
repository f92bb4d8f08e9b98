#!/bin/bash
# Starts a server that uses TLS and requires client certificates, and tests it with etcd's Go client, Go's HTTP client
# and etcdctl.
# Usage: tls-test.sh SERVER TEST ETCDCTL   SERVER is `cored` or `etcd`, TEST the binary of `go test -c ./tls`.
set -euo pipefail
SERVER=$(realpath "$1") TEST=$(realpath "$2") ETCDCTL=$(realpath "$3")
HARNESS=$(realpath "$(dirname "$0")/../harness.py")
# The usual temporary directory may be in memory, where O_DIRECT does not work.
DIR=$(mktemp -d "$(dirname "$TEST")/tls.XXXXXX")
PID=''
finish() {
  status=$?
  [ -z "$PID" ] || { kill "$PID" && wait "$PID"; } 2>/dev/null || true
  if [ $status != 0 ]; then
    echo "--- the end of the server's log" >&2
    tail -n 40 "$DIR/log" >&2
  fi
  rm -rf "$DIR"
  exit $status
}
trap finish EXIT
cd "$DIR"

{
  openssl req -x509 -newkey rsa:2048 -nodes -days 9 -subj /CN=authority -keyout ca.key -out ca.crt
  openssl req -newkey rsa:2048 -nodes -subj /CN=server -keyout server.key -out server.csr
  openssl x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 9 -out server.crt \
    -extfile <(echo subjectAltName=IP:127.0.0.1)
  # Without extensions this is an X.509 version 1 certificate, which etcd accepts.
  openssl req -newkey rsa:2048 -nodes -subj /CN=client -keyout client.key -out client.csr
  openssl x509 -req -in client.csr -CA ca.crt -CAkey ca.key -days 9 -out client.crt
} 2>openssl.log || { cat openssl.log >&2; exit 1; }

read -r CLIENT PEER < <("$HARNESS" ports 2)
"$SERVER" $("$HARNESS" flags under-test "https://127.0.0.1:$CLIENT" "http://127.0.0.1:$PEER") --data-dir data.etcd \
  --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt --client-cert-auth >log 2>&1 &
PID=$!
"$HARNESS" wait "$PID" log

CLIENTS_ENDPOINT=127.0.0.1:$CLIENT CLIENTS_CERTIFICATES=$DIR "$TEST" -test.timeout 2m
export ETCDCTL_ENDPOINTS=https://127.0.0.1:$CLIENT ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=client.crt ETCDCTL_KEY=client.key
"$ETCDCTL" put tls/key value
[ "$("$ETCDCTL" get tls/key --print-value-only)" = value ]
echo "PASS: etcdctl with TLS"
