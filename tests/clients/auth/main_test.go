// Package auth tests the permissions of users and roles on any server with the etcd 3.7 API,
// through etcd's generated stubs. It enables authentication, so it needs its own server, started
// with `--bcrypt-cost 4 --auth-token-ttl 2`. Every expectation was first checked with etcd itself.
package auth

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// tokenTTL is the server's setting. The server removes expired tokens once per second.
const tokenTTL = 6 * time.Second

var (
	endpoint string
	// onCored is set if the server is cored, which must differ from etcd in one test.
	onCored     bool
	conn        *grpc.ClientConn
	kv          pb.KVClient
	leases      pb.LeaseClient
	watches     pb.WatchClient
	cluster     pb.ClusterClient
	maintenance pb.MaintenanceClient
	auths       pb.AuthClient
)

func TestMain(m *testing.M) {
	endpoint = strings.TrimPrefix(os.Getenv("CLIENTS_ENDPOINT"), "http://")
	onCored = os.Getenv("CLIENTS_SERVER") == "cored"
	var err error
	conn, err = grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if endpoint == "" || err != nil {
		fmt.Fprintln(os.Stderr, "CLIENTS_ENDPOINT=host:port names the server to test; its data will be deleted", err)
		os.Exit(2)
	}
	kv, leases, watches = pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewWatchClient(conn)
	cluster, maintenance, auths = pb.NewClusterClient(conn), pb.NewMaintenanceClient(conn), pb.NewAuthClient(conn)
	if err := createUsers(); err != nil {
		fmt.Fprintln(os.Stderr, "the server at", endpoint, "cannot be used:", err)
		os.Exit(2)
	}
	os.Exit(m.Run())
}

// createUsers creates the users of all tests and enables authentication.
//
//	owner   may read and write a/…      reader, writer   one of the two
//	other   may read and write b/…      admin            has the root role
func createUsers() error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	for role, perm := range map[string]*authpb.Permission{
		"owner":  {PermType: authpb.Permission_READWRITE, Key: []byte("a/"), RangeEnd: []byte("a0")},
		"reader": {PermType: authpb.Permission_READ, Key: []byte("a/"), RangeEnd: []byte("a0")},
		"writer": {PermType: authpb.Permission_WRITE, Key: []byte("a/"), RangeEnd: []byte("a0")},
		"other":  {PermType: authpb.Permission_READWRITE, Key: []byte("b/"), RangeEnd: []byte("b0")},
	} {
		if _, err := auths.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: role}); err != nil {
			return err
		}
		if _, err := auths.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: perm}); err != nil {
			return err
		}
	}
	for _, user := range []string{"owner", "reader", "writer", "other", "admin", "root", "idle"} {
		if _, err := auths.UserAdd(ctx, &pb.AuthUserAddRequest{Name: user, Password: "secret"}); err != nil {
			return err
		}
		role := user
		if user == "admin" {
			role = "root"
		}
		if user == "idle" {
			role = "owner"
		}
		if _, err := auths.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: user, Role: role}); err != nil {
			return err
		}
	}
	_, err := auths.AuthEnable(ctx, &pb.AuthEnableRequest{})
	return err
}

// token authenticates a user and returns the token.
func token(t *testing.T, user string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	response, err := auths.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: "secret"})
	if err != nil {
		t.Fatal("authenticate as ", user, ": ", err)
	}
	return response.Token
}

// as returns a context with a token. An empty token is not sent.
func as(t *testing.T, token string) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	t.Cleanup(cancel)
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "token", token)
}

// root returns a context with all permissions.
func root(t *testing.T) context.Context { return as(t, token(t, "root")) }

func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

// shorts maps frequent responses to a single word.
var shorts = map[string]string{
	"InvalidArgument etcdserver: user name is empty":                          "empty",
	"Unauthenticated etcdserver: invalid auth token":                          "invalid",
	"PermissionDenied etcdserver: permission denied":                          "denied",
	"InvalidArgument etcdserver: revision of auth store is old":               "old",
	"Unknown etcdserver: user name is empty":                                  "empty*",
	"Unknown etcdserver: invalid auth token":                                  "invalid*",
	"Unknown etcdserver: permission denied":                                   "denied*",
	"DeadlineExceeded context deadline exceeded":                              "waits",
	"rpc error: code = InvalidArgument desc = etcdserver: user name is empty": "empty",
	"rpc error: code = Unauthenticated desc = etcdserver: invalid auth token": "invalid",
	"rpc error: code = PermissionDenied desc = etcdserver: permission denied": "denied",
}

func short(err error) string {
	if err == nil {
		return "ok"
	}
	if errors.Is(err, io.EOF) {
		return "closed" // The stream closed without an error and without a message.
	}
	text := fmt.Sprint(status.Code(err), " ", status.Convert(err).Message())
	if known, found := shorts[text]; found {
		return known
	}
	return text
}
