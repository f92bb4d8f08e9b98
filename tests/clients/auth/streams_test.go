package auth

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A user loses a role while its streams are open. New requests on them are rejected immediately. This
// test shows the only difference: etcd keeps an existing watcher, cored cancels it.
func TestStreamsAfterRevocation(t *testing.T) {
	ctx := root(t)
	resetFixtures(t, ctx)
	auths.UserDelete(ctx, &pb.AuthUserDeleteRequest{Name: "leaver"})
	must(auths.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "leaver", Password: "secret"}))(t)
	must(auths.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "leaver", Role: "owner"}))(t)
	leaver := as(t, token(t, "leaver"))

	watching := must(watches.Watch(leaver))(t)
	create := func() *pb.WatchResponse {
		t.Helper()
		all := &pb.WatchCreateRequest{Key: []byte("a/"), RangeEnd: []byte("a0")}
		request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: all}}
		if err := watching.Send(request); err != nil {
			t.Fatal(err)
		}
		return must(watching.Recv())(t)
	}
	if created := create(); created.Canceled {
		t.Fatal(created)
	}
	keeping := must(leases.LeaseKeepAlive(leaver))(t)
	renew := func() string {
		t.Helper()
		if err := keeping.Send(&pb.LeaseKeepAliveRequest{ID: leaseA}); err != nil {
			t.Fatal(err)
		}
		return short(drop(keeping.Recv()))
	}
	if got := renew(); got != "ok" {
		t.Fatal("renewal before: ", got)
	}

	ctx = root(t)
	must(auths.UserRevokeRole(ctx, &pb.AuthUserRevokeRoleRequest{Name: "leaver", Role: "owner"}))(t)
	must(kv.Put(root(t), &pb.PutRequest{Key: []byte("a/1")}))(t)
	response, err := watching.Recv()
	if onCored {
		if err != nil || len(response.Events) != 0 || !response.Canceled || shorts[response.CancelReason] != "denied" {
			t.Error("the watcher should have been canceled: ", response, err)
		}
	} else if err != nil || len(response.Events) != 1 {
		t.Error("the watcher should have continued: ", response, err)
	}
	if got := create(); !got.Canceled || shorts[got.CancelReason] != "denied" {
		t.Error("a new watcher: ", got)
	}
	if got := renew(); got != "denied" {
		t.Error("renewal after: ", got)
	}
}
