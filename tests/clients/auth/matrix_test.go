package auth

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	election "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lock "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/health/grpc_health_v1"
)

//go:embed matrix.txt
var expected string

// callers are the columns of the matrix: without a token, with an invalid token, with an expired
// one, and users.
var callers = []string{"none", "wrong", "expired", "other", "reader", "writer", "owner", "admin", "root"}

const (
	leaseFree = 100 + iota // a lease without keys
	leaseA                 // one that holds a/leased
	leaseB                 // one that holds b/leased
	leaseGone              // does not exist
)

// row is a call, which every caller makes.
type row struct {
	name string
	call func(ctx context.Context) error
}

func drop[T any](_ T, err error) error { return err }

func perm(key, end string) *authpb.Permission {
	return &authpb.Permission{PermType: authpb.Permission_READ, Key: []byte(key), RangeEnd: []byte(end)}
}

func txn(compare []*pb.Compare, success, failure []*pb.RequestOp) func(context.Context) error {
	return func(ctx context.Context) error {
		return drop(kv.Txn(ctx, &pb.TxnRequest{Compare: compare, Success: success, Failure: failure}))
	}
}

func ops(ops ...*pb.RequestOp) []*pb.RequestOp { return ops }

func opPut(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

func opRange(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func opDelete(r *pb.DeleteRangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
}

func opTxn(r *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}
}

// watch creates a watcher. If it is rejected, the error is the cancel reason.
func watch(r *pb.WatchCreateRequest) func(context.Context) error {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := watches.Watch(ctx)
		if err != nil {
			return err
		}
		if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}); err != nil {
			return err
		}
		response, err := stream.Recv()
		if err == nil && response.Canceled {
			return reason(response.CancelReason)
		}
		return err
	}
}

// reason is the cancel reason of a watcher.
type reason string

func (r reason) Error() string { return string(r) }

func keepAlive(id int64) func(context.Context) error {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := leases.LeaseKeepAlive(ctx)
		if err != nil {
			return err
		}
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
			return err
		}
		return drop(stream.Recv())
	}
}

func rows() []row {
	locks, elections := lock.NewLockClient(conn), election.NewElectionClient(conn)
	a1, b1 := []byte("a/1"), []byte("b/1")
	ranges := func(key, end string) func(context.Context) error {
		return func(ctx context.Context) error {
			return drop(kv.Range(ctx, &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)}))
		}
	}
	puts := func(r *pb.PutRequest) func(context.Context) error {
		return func(ctx context.Context) error { return drop(kv.Put(ctx, r)) }
	}
	deletes := func(r *pb.DeleteRangeRequest) func(context.Context) error {
		return func(ctx context.Context) error { return drop(kv.DeleteRange(ctx, r)) }
	}
	equal := func(key []byte) []*pb.Compare { return []*pb.Compare{{Key: key, Target: pb.Compare_VERSION}} }
	revoke := func(id int64) func(context.Context) error {
		return func(ctx context.Context) error { return drop(leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})) }
	}
	timeToLive := func(id int64, keys bool) func(context.Context) error {
		return func(ctx context.Context) error {
			return drop(leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id, Keys: keys}))
		}
	}
	alarm := func(action pb.AlarmRequest_AlarmAction) func(context.Context) error {
		return func(ctx context.Context) error {
			return drop(maintenance.Alarm(ctx, &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_NOSPACE, MemberID: 7}))
		}
	}
	return []row{
		{"Range a/1", ranges("a/1", "")},
		{"Range a/…", ranges("a/", "a0")},
		{"Range a/…, serializable", func(ctx context.Context) error {
			return drop(kv.Range(ctx, &pb.RangeRequest{Key: []byte("a/"), RangeEnd: []byte("a0"), Serializable: true}))
		}},
		{"Range a/1 and on", ranges("a/1", "\x00")},
		{"Range all", ranges("\x00", "\x00")},
		{"Range half of a/… and more", ranges("a/5", "a1")},
		{"Range inverted", ranges("a/5", "a/1")},
		{"Range without a key", ranges("", "")},
		{"RangeStream a/…", func(ctx context.Context) error {
			stream, err := kv.RangeStream(ctx, &pb.RangeRequest{Key: []byte("a/"), RangeEnd: []byte("a0")})
			if err != nil {
				return err
			}
			return drop(stream.Recv())
		}},
		{"Put a/1", puts(&pb.PutRequest{Key: a1})},
		{"Put a/1, prev_kv", puts(&pb.PutRequest{Key: a1, PrevKv: true})},
		{"Put b/1", puts(&pb.PutRequest{Key: b1})},
		{"Put a/1 under a lease without keys", puts(&pb.PutRequest{Key: a1, Lease: leaseFree})},
		{"Put a/1 under a lease of a/leased", puts(&pb.PutRequest{Key: a1, Lease: leaseA})},
		{"Put a/1 under a lease of b/leased", puts(&pb.PutRequest{Key: a1, Lease: leaseB})},
		{"Put a/1 under no such lease", puts(&pb.PutRequest{Key: a1, Lease: leaseGone})},
		{"Put without a key", puts(&pb.PutRequest{})},
		{"DeleteRange a/1", deletes(&pb.DeleteRangeRequest{Key: a1})},
		{"DeleteRange a/1, prev_kv", deletes(&pb.DeleteRangeRequest{Key: a1, PrevKv: true})},
		{"DeleteRange a/5 and on", deletes(&pb.DeleteRangeRequest{Key: []byte("a/5"), RangeEnd: []byte{0}})},
		{"Txn of nothing", txn(nil, nil, nil)},
		{"Txn compares a/1", txn(equal(a1), nil, nil)},
		{"Txn compares b/1, puts a/1", txn(equal(b1), ops(opPut(&pb.PutRequest{Key: a1})), nil)},
		{"Txn puts a/1", txn(nil, ops(opPut(&pb.PutRequest{Key: a1})), nil)},
		{"Txn puts a/1, prev_kv", txn(nil, ops(opPut(&pb.PutRequest{Key: a1, PrevKv: true})), nil)},
		{"Txn puts a/1 under a lease of b/leased", txn(nil, ops(opPut(&pb.PutRequest{Key: a1, Lease: leaseB})), nil)},
		{"Txn reads a/1", txn(nil, ops(opRange(&pb.RangeRequest{Key: a1})), nil)},
		{"Txn deletes a/1", txn(nil, ops(opDelete(&pb.DeleteRangeRequest{Key: a1})), nil)},
		{"Txn deletes a/1, prev_kv", txn(nil, ops(opDelete(&pb.DeleteRangeRequest{Key: a1, PrevKv: true})), nil)},
		{"Txn puts a/1, else reads b/1", txn(nil, ops(opPut(&pb.PutRequest{Key: a1})), ops(opRange(&pb.RangeRequest{Key: b1})))},
		{"Txn in a txn puts a/1", txn(nil, ops(opTxn(&pb.TxnRequest{Success: ops(opPut(&pb.PutRequest{Key: a1}))})), nil)},
		{"Txn in a txn else reads b/1", txn(nil, ops(opTxn(&pb.TxnRequest{Failure: ops(opRange(&pb.RangeRequest{Key: b1}))})), nil)},
		{"Txn in a txn compares b/1", txn(nil, nil, ops(opTxn(&pb.TxnRequest{Compare: equal(b1)})))},
		{"Compact", func(ctx context.Context) error {
			return drop(kv.Compact(ctx, &pb.CompactionRequest{Revision: 1 << 40}))
		}},
		{"Watch a/1", watch(&pb.WatchCreateRequest{Key: a1})},
		{"Watch a/…", watch(&pb.WatchCreateRequest{Key: []byte("a/"), RangeEnd: []byte("a0"), PrevKv: true})},
		{"Watch a/1 and on", watch(&pb.WatchCreateRequest{Key: a1, RangeEnd: []byte{0}})},
		{"Watch all", watch(&pb.WatchCreateRequest{RangeEnd: []byte{0}})},
		{"Watch without a key", watch(&pb.WatchCreateRequest{})},
		{"Watch from before the beginning", watch(&pb.WatchCreateRequest{Key: a1, StartRevision: -1})},
		{"Watch a/5 to a/1", watch(&pb.WatchCreateRequest{Key: []byte("a/5"), RangeEnd: a1})},
		{"LeaseGrant", func(ctx context.Context) error { return drop(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})) }},
		{"LeaseGrant of too long a time", func(ctx context.Context) error {
			return drop(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 1 << 60}))
		}},
		{"LeaseRevoke, no keys", revoke(leaseFree)},
		{"LeaseRevoke, a/leased", revoke(leaseA)},
		{"LeaseRevoke, b/leased", revoke(leaseB)},
		{"LeaseRevoke, no such lease", revoke(leaseGone)},
		{"LeaseKeepAlive, no keys", keepAlive(leaseFree)},
		{"LeaseKeepAlive, a/leased", keepAlive(leaseA)},
		{"LeaseKeepAlive, b/leased", keepAlive(leaseB)},
		{"LeaseKeepAlive, no such lease", keepAlive(leaseGone)},
		{"LeaseTimeToLive, b/leased, keys not asked", timeToLive(leaseB, false)},
		{"LeaseTimeToLive, no keys", timeToLive(leaseFree, true)},
		{"LeaseTimeToLive, a/leased", timeToLive(leaseA, true)},
		{"LeaseTimeToLive, b/leased", timeToLive(leaseB, true)},
		{"LeaseTimeToLive, no such lease", timeToLive(leaseGone, true)},
		{"LeaseLeases", func(ctx context.Context) error { return drop(leases.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})) }},
		{"MemberList", func(ctx context.Context) error { return drop(cluster.MemberList(ctx, &pb.MemberListRequest{})) }},
		{"MemberList, linearizable", func(ctx context.Context) error {
			return drop(cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true}))
		}},
		{"Alarm, get", alarm(pb.AlarmRequest_GET)},
		{"Alarm, deactivate", alarm(pb.AlarmRequest_DEACTIVATE)},
		{"Status", func(ctx context.Context) error { return drop(maintenance.Status(ctx, &pb.StatusRequest{})) }},
		{"Defragment", func(ctx context.Context) error { return drop(maintenance.Defragment(ctx, &pb.DefragmentRequest{})) }},
		{"Hash", func(ctx context.Context) error { return drop(maintenance.Hash(ctx, &pb.HashRequest{})) }},
		{"HashKV", func(ctx context.Context) error { return drop(maintenance.HashKV(ctx, &pb.HashKVRequest{})) }},
		{"Snapshot", func(ctx context.Context) error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			stream, err := maintenance.Snapshot(ctx, &pb.SnapshotRequest{})
			if err != nil {
				return err
			}
			return drop(stream.Recv())
		}},
		{"AuthEnable", func(ctx context.Context) error { return drop(auths.AuthEnable(ctx, &pb.AuthEnableRequest{})) }},
		{"AuthStatus", func(ctx context.Context) error { return drop(auths.AuthStatus(ctx, &pb.AuthStatusRequest{})) }},
		{"Authenticate", func(ctx context.Context) error {
			return drop(auths.Authenticate(ctx, &pb.AuthenticateRequest{Name: "owner", Password: "secret"}))
		}},
		{"Authenticate, wrong password", func(ctx context.Context) error {
			return drop(auths.Authenticate(ctx, &pb.AuthenticateRequest{Name: "owner", Password: "other"}))
		}},
		{"UserAdd", func(ctx context.Context) error {
			return drop(auths.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "new", Password: "x"}))
		}},
		{"UserAdd without a name", func(ctx context.Context) error {
			return drop(auths.UserAdd(ctx, &pb.AuthUserAddRequest{Password: "x"}))
		}},
		{"UserGet owner", func(ctx context.Context) error {
			return drop(auths.UserGet(ctx, &pb.AuthUserGetRequest{Name: "owner"}))
		}},
		{"UserGet of nobody", func(ctx context.Context) error {
			return drop(auths.UserGet(ctx, &pb.AuthUserGetRequest{Name: "nobody"}))
		}},
		{"UserGet without a name", func(ctx context.Context) error { return drop(auths.UserGet(ctx, &pb.AuthUserGetRequest{})) }},
		{"UserList", func(ctx context.Context) error { return drop(auths.UserList(ctx, &pb.AuthUserListRequest{})) }},
		{"UserDelete", func(ctx context.Context) error {
			return drop(auths.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "new"}))
		}},
		{"UserDelete root", func(ctx context.Context) error {
			return drop(auths.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "root"}))
		}},
		{"UserChangePassword", func(ctx context.Context) error {
			return drop(auths.UserChangePassword(ctx, &pb.AuthUserChangePasswordRequest{Name: "nobody", Password: "x"}))
		}},
		{"UserGrantRole", func(ctx context.Context) error {
			return drop(auths.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "nobody", Role: "owner"}))
		}},
		{"UserRevokeRole", func(ctx context.Context) error {
			return drop(auths.UserRevokeRole(ctx, &pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"}))
		}},
		{"RoleAdd", func(ctx context.Context) error {
			return drop(auths.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "owner"}))
		}},
		{"RoleGet owner", func(ctx context.Context) error {
			return drop(auths.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: "owner"}))
		}},
		{"RoleGet root", func(ctx context.Context) error { return drop(auths.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: "root"})) }},
		{"RoleGet of none", func(ctx context.Context) error { return drop(auths.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: "none"})) }},
		{"RoleList", func(ctx context.Context) error { return drop(auths.RoleList(ctx, &pb.AuthRoleListRequest{})) }},
		{"RoleDelete root", func(ctx context.Context) error {
			return drop(auths.RoleDelete(ctx, &pb.AuthRoleDeleteRequest{Role: "root"}))
		}},
		{"RoleGrantPermission", func(ctx context.Context) error {
			return drop(auths.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "none", Perm: perm("a", "")}))
		}},
		{"RoleRevokePermission", func(ctx context.Context) error {
			return drop(auths.RoleRevokePermission(ctx, &pb.AuthRoleRevokePermissionRequest{Role: "owner", Key: []byte("none")}))
		}},
		{"Lock a/l", func(ctx context.Context) error {
			return drop(locks.Lock(ctx, &lock.LockRequest{Name: []byte("a/l"), Lease: leaseFree}))
		}},
		{"Lock a/l without a lease", func(ctx context.Context) error { return drop(locks.Lock(ctx, &lock.LockRequest{Name: []byte("a/l")})) }},
		{"Lock b/l", func(ctx context.Context) error {
			return drop(locks.Lock(ctx, &lock.LockRequest{Name: []byte("b/l"), Lease: leaseFree}))
		}},
		{"Unlock a/l", func(ctx context.Context) error {
			return drop(locks.Unlock(ctx, &lock.UnlockRequest{Key: []byte("a/l/64")}))
		}},
		{"Campaign a/e", func(ctx context.Context) error {
			return drop(elections.Campaign(ctx, &election.CampaignRequest{Name: []byte("a/e"), Lease: leaseFree}))
		}},
		{"Proclaim a/e", func(ctx context.Context) error {
			leader := &election.LeaderKey{Name: []byte("a/e"), Key: []byte("a/e/64"), Rev: 1, Lease: leaseFree}
			return drop(elections.Proclaim(ctx, &election.ProclaimRequest{Leader: leader}))
		}},
		{"Resign a/e", func(ctx context.Context) error {
			leader := &election.LeaderKey{Name: []byte("a/e"), Key: []byte("a/e/64"), Rev: 1, Lease: leaseFree}
			return drop(elections.Resign(ctx, &election.ResignRequest{Leader: leader}))
		}},
		{"Leader a/e", func(ctx context.Context) error {
			return drop(elections.Leader(ctx, &election.LeaderRequest{Name: []byte("a/e")}))
		}},
		{"Observe a/led", func(ctx context.Context) error {
			stream, err := elections.Observe(ctx, &election.LeaderRequest{Name: []byte("a/led")})
			if err != nil {
				return err
			}
			return drop(stream.Recv())
		}},
		{"Health", func(ctx context.Context) error {
			return drop(grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{}))
		}},
	}
}

// resetFixtures restores the leases and keys that each call expects.
func resetFixtures(t *testing.T, ctx context.Context) {
	t.Helper()
	for _, id := range []int64{leaseFree, leaseA, leaseB} {
		leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
		must(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600}))(t)
	}
	must(kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))(t)
	must(kv.Put(ctx, &pb.PutRequest{Key: []byte("a/leased"), Lease: leaseA}))(t)
	must(kv.Put(ctx, &pb.PutRequest{Key: []byte("b/leased"), Lease: leaseB}))(t)
	must(kv.Put(ctx, &pb.PutRequest{Key: []byte("a/led/1")}))(t)
	must(kv.Put(ctx, &pb.PutRequest{Key: []byte("a/1")}))(t)
	auths.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "new"})
}

// Every call by every kind of caller. `matrix.txt` contains the responses of etcd: with
// CLIENTS_WRITE=FILE, this test writes the responses to FILE instead of comparing them.
func TestMatrix(t *testing.T) {
	expired := token(t, "idle")
	time.Sleep(tokenTTL + 1500*time.Millisecond)
	var seen strings.Builder
	write := func(name string, cells []string) {
		fmt.Fprintf(&seen, "%-45s", name)
		for _, cell := range cells {
			fmt.Fprintf(&seen, " %-8s", cell)
		}
		text := strings.TrimRight(seen.String(), " ")
		seen.Reset()
		seen.WriteString(text + "\n")
	}
	write("", callers)
	notes := map[string]string{}
	order := []string{}
	for _, row := range rows() {
		cells := []string{}
		for _, caller := range callers {
			resetFixtures(t, root(t))
			var with string
			switch caller {
			case "none":
			case "wrong":
				with = "not.1"
			case "expired":
				with = expired
			default:
				with = token(t, caller)
			}
			got := result(row.call(as(t, with)))
			if strings.Contains(got, " ") {
				// Long responses are listed below the matrix.
				if notes[got] == "" {
					notes[got] = fmt.Sprintf("(%d)", len(notes)+1)
					order = append(order, got)
				}
				got = notes[got]
			}
			cells = append(cells, got)
		}
		write(row.name, cells)
	}
	for _, note := range order {
		fmt.Fprintf(&seen, "%s %s\n", notes[note], note)
	}
	if file := os.Getenv("CLIENTS_WRITE"); file != "" {
		if err := os.WriteFile(file, []byte(seen.String()), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	got, want := strings.Split(seen.String(), "\n"), strings.Split(expected, "\n")
	for at := range max(len(got), len(want)) {
		line := func(lines []string) string {
			if at < len(lines) {
				return lines[at]
			}
			return "-"
		}
		if line(got) != line(want) {
			t.Errorf("line %d\n got %s\nwant %s", at+1, line(got), line(want))
		}
	}
}

func result(err error) string {
	if canceled, ok := errors.AsType[reason](err); ok {
		if known, found := shorts[string(canceled)]; found {
			return known
		}
		return "canceled: " + string(canceled)
	}
	return short(err)
}
