// Package clients tests any server with the etcd 3.7 API through etcd's own Go client and plain
// HTTP. Every expectation was first checked with etcd itself.
package clients

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

var (
	// endpoint is host:port of the server under test.
	endpoint string
	// onCored is set if the server is cored, which must differ from etcd in a few tests.
	onCored bool
	client  *clientv3.Client
	conn    *grpc.ClientConn
	kv      pb.KVClient
	leases  pb.LeaseClient
	history recorder
)

func TestMain(m *testing.M) {
	endpoint = strings.TrimPrefix(os.Getenv("CLIENTS_ENDPOINT"), "http://")
	if endpoint == "" {
		fmt.Fprintln(os.Stderr, "CLIENTS_ENDPOINT=host:port names the server to test; its data will be deleted")
		os.Exit(2)
	}
	onCored = os.Getenv("CLIENTS_SERVER") == "cored"
	err := prepare()
	if err == nil && os.Getenv("CLIENTS_RESTRICTED") != "" {
		err = restrict()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "the server at", endpoint, "cannot be used:", err)
		os.Exit(2)
	}
	os.Exit(m.Run())
}

// connect makes all later calls as `user`, whose password is its name, or without credentials.
func connect(user string) error {
	var err error
	client, err = clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 10 * time.Second,
		Username: user, Password: user, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	if user != "" {
		// This connection sends the token.
		conn = client.ActiveConnection()
	} else if conn, err = grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20))); err != nil {
		return err
	}
	kv, leases = pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	return nil
}

// restrict enables authentication, and continues as a user who may access only the tests' keys. The
// server must then check the keys of each lease that the user names.
func restrict() error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	errorOf := func(_ any, err error) error { return err }
	for _, name := range []string{"root", "tenant"} {
		err := errors.Join(errorOf(client.RoleAdd(ctx, name)), errorOf(client.UserAdd(ctx, name, name)),
			errorOf(client.UserGrantRole(ctx, name, name)))
		if err != nil {
			return err
		}
	}
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	err := errors.Join(errorOf(client.RoleGrantPermission(ctx, "tenant", "Test", "Tesu", readWrite)),
		errorOf(client.RoleGrantPermission(ctx, "tenant", "?", "", readWrite)), errorOf(client.AuthEnable(ctx)))
	if err != nil {
		return err
	}
	return connect("tenant")
}

// prepare connects, deletes all data and starts to record the history, from which the tests
// recompute its hash.
func prepare() error {
	if err := connect(""); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	deleted, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err != nil {
		return err
	}
	if now := deleted.Header.Revision; now > 1 {
		// All keys are deleted, so this compaction removes the whole history.
		_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: now, Physical: true})
		if err != nil && status.Code(err) != codes.OutOfRange {
			return err
		}
	}
	history.first = deleted.Header.Revision + 1
	return history.begin()
}

// recorder watches all keys from the start of the run. HashKV is checked against its events. It
// also checks that revisions have no gaps, no duplicates and the right order.
type recorder struct {
	first  int64
	mu     sync.Mutex
	events []*mvccpb.Event
	last   int64
	fault  string
	moved  *sync.Cond
}

func (r *recorder) begin() error {
	r.moved = sync.NewCond(&r.mu)
	r.last = r.first - 1
	stream, err := pb.NewWatchClient(conn).Watch(context.Background())
	if err != nil {
		return err
	}
	err = stream.Send(create(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: r.first}))
	if err != nil {
		return err
	}
	go func() {
		for {
			response, err := stream.Recv()
			if err != nil {
				r.note(fmt.Sprint("the recording watch failed: ", err))
				return
			}
			if response.Canceled {
				r.note("the recording watch was canceled: " + response.CancelReason)
				return
			}
			r.take(response.Events)
		}
	}()
	return nil
}

func (r *recorder) take(events []*mvccpb.Event) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, event := range events {
		revision := event.Kv.ModRevision
		if revision != r.last+1 && !(revision == r.last && i > 0) && r.fault == "" {
			r.fault = fmt.Sprintf("revision %d of %q follows %d", revision, event.Kv.Key, r.last)
		}
		r.last = revision
	}
	r.events = append(r.events, events...)
	r.moved.Broadcast()
}

func (r *recorder) note(fault string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.fault == "" {
		r.fault = fault
	}
	r.moved.Broadcast()
}

// until waits for the events up to `revision` and returns all events so far.
func (r *recorder) until(t *testing.T, revision int64) []*mvccpb.Event {
	t.Helper()
	timer := time.AfterFunc(20*time.Second, func() { r.note("events did not arrive in 20 s") })
	defer timer.Stop()
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.last < revision && r.fault == "" {
		r.moved.Wait()
	}
	if r.fault != "" {
		t.Fatal(r.fault)
	}
	return append([]*mvccpb.Event(nil), r.events...)
}

var prefixes atomic.Int64

// keyPrefix returns a key prefix that no other test uses.
func keyPrefix(t *testing.T) string {
	return fmt.Sprintf("%s/%d/", t.Name(), prefixes.Add(1))
}

// callContext returns a context for calls that should take milliseconds.
func callContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	t.Cleanup(cancel)
	return ctx
}

func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func put(t *testing.T, key, value string) *pb.PutResponse {
	t.Helper()
	return must(kv.Put(callContext(t), &pb.PutRequest{Key: []byte(key), Value: []byte(value)}))(t)
}

func remove(t *testing.T, key string) *pb.DeleteRangeResponse {
	t.Helper()
	return must(kv.DeleteRange(callContext(t), &pb.DeleteRangeRequest{Key: []byte(key)}))(t)
}

func get(t *testing.T, key string) *mvccpb.KeyValue {
	t.Helper()
	response := must(kv.Range(callContext(t), &pb.RangeRequest{Key: []byte(key)}))(t)
	if len(response.Kvs) == 0 {
		return nil
	}
	return response.Kvs[0]
}

// now returns the current revision.
func now(t *testing.T) int64 {
	t.Helper()
	return must(kv.Range(callContext(t), &pb.RangeRequest{Key: []byte("?")}))(t).Header.Revision
}

func end(prefix string) []byte { return []byte(clientv3.GetPrefixRangeEnd(prefix)) }

// wantError compares code and text, by which clients recognise an error.
func wantError(t *testing.T, err error, code codes.Code, text string) {
	t.Helper()
	if err == nil {
		t.Fatalf("no error, want %v %q", code, text)
	}
	got := status.Convert(err)
	if got.Code() != code || got.Message() != text {
		t.Fatalf("got %v %q, want %v %q", got.Code(), got.Message(), code, text)
	}
}

func equal[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// keys joins the last path elements of some keys.
func keys(kvs []*mvccpb.KeyValue) string {
	names := make([]string, len(kvs))
	for i, kv := range kvs {
		names[i] = string(kv.Key[strings.LastIndexByte(string(kv.Key), '/')+1:])
	}
	return strings.Join(names, " ")
}

// show describes a key-value without its prefix. Revisions are relative to `base`.
func show(kv *mvccpb.KeyValue, base int64) string {
	if kv == nil {
		return "-"
	}
	return fmt.Sprintf("%s=%s create=%d mod=%d version=%d lease=%d", keys([]*mvccpb.KeyValue{kv}), kv.Value,
		kv.CreateRevision-base, kv.ModRevision-base, kv.Version, kv.Lease)
}

// web is an HTTP client with a timeout.
var web = &http.Client{Timeout: 20 * time.Second}
