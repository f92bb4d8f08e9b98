package clients

import (
	"net/http"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The tests in this file check both sides of differences that docs/etcd.md lists.

// either returns what is expected of the server under test.
func either[T any](ofEtcd, ofCored T) T {
	if onCored {
		return ofCored
	}
	return ofEtcd
}

func TestDifferenceKeysOnlyAndLeases(t *testing.T) {
	at := keyPrefix(t)
	lease := grant(t, 600, 0).ID
	putLeased(t, at, "v", lease)
	request := &pb.RangeRequest{Key: []byte(at), KeysOnly: true}
	equal(t, "unsorted", must(kv.Range(callContext(t), request))(t).Kvs[0].Lease, either(0, lease))
	request.SortTarget = pb.RangeRequest_VALUE
	equal(t, "sorted by value", must(kv.Range(callContext(t), request))(t).Kvs[0].Lease, lease)
}

func TestDifferenceNestedTransactions(t *testing.T) {
	for levels, want := range map[int]codes.Code{49: codes.OK, 50: either(codes.OK, codes.InvalidArgument)} {
		txn := &pb.TxnRequest{}
		for range levels - 1 {
			txn = &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}}}
		}
		_, err := kv.Txn(callContext(t), txn)
		equal(t, strconv.Itoa(levels)+" levels", status.Code(err), want)
	}
}

func TestDifferenceRequestHeaders(t *testing.T) {
	call := func(method, path string, header http.Header) *http.Response {
		request := must(http.NewRequestWithContext(callContext(t), method, "http://"+endpoint+path, strings.NewReader("{}")))(t)
		request.Header = header
		response := must(web.Do(request))(t)
		response.Body.Close()
		return response
	}
	many := http.Header{}
	for at := range 101 {
		many.Set("Field-"+strconv.Itoa(at), "x")
	}
	equal(t, "101 fields", call("GET", "/version", many).StatusCode, either(200, 431))

	override := http.Header{"Content-Type": {"application/x-www-form-urlencoded"}, "X-Http-Method-Override": {"GET"}}
	equal(t, "another method", call("POST", "/v3/auth/status", override).StatusCode, either(501, 200))

	protobuf := http.Header{"Accept": {"application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"}}
	format, _, _ := strings.Cut(call("GET", "/metrics", protobuf).Header.Get("Content-Type"), ";")
	equal(t, "the format of metrics", format, either("application/vnd.google.protobuf", "text/plain"))
}

func TestDifferenceMalformedJSONOnAStream(t *testing.T) {
	response, _ := post(t, "/v3/lease/keepalive", "nonsense")
	equal(t, "status", response.StatusCode, either(200, 400))
}

func TestDifferenceStatusAndHash(t *testing.T) {
	equal(t, "the term needs 64 bits", must(client.Status(callContext(t), endpoint))(t).RaftTerm >= 1<<32, either(false, true))
	maintenance := pb.NewMaintenanceClient(conn)
	hash := must(maintenance.Hash(callContext(t), &pb.HashRequest{}))(t)
	ofKeys := must(maintenance.HashKV(callContext(t), &pb.HashKVRequest{Revision: hash.Header.Revision}))(t)
	equal(t, "Hash is HashKV", hash.Hash == ofKeys.Hash, either(false, true))
}
