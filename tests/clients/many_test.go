package clients

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// many returns the number of leases or watches in a test: CLIENTS_MANY, or `usual`, which takes
// seconds.
func many(usual int) (count int, all bool) {
	if count, err := strconv.Atoi(os.Getenv("CLIENTS_MANY")); err == nil {
		return count, true
	}
	return usual, false
}

// counted creates a client and counts its connections. More than one means that the server has
// closed one.
func counted(t *testing.T) (*clientv3.Client, *atomic.Int64) {
	t.Helper()
	dialed := new(atomic.Int64)
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		dialed.Add(1)
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	config := clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)}}
	client := must(clientv3.New(config))(t)
	t.Cleanup(func() { client.Close() })
	return client, dialed
}

// inParallel calls `work` for each number below `count`, up to 200 at a time.
func inParallel(t *testing.T, count int, work func(int) error) {
	t.Helper()
	var next atomic.Int64
	var group sync.WaitGroup
	var failed atomic.Value
	for range 200 {
		group.Go(func() {
			for n := int(next.Add(1)); n <= count && failed.Load() == nil; n = int(next.Add(1)) {
				if err := work(n - 1); err != nil {
					failed.Store(err)
				}
			}
		})
	}
	group.Wait()
	if err := failed.Load(); err != nil {
		t.Fatal(err)
	}
}

// A client renews all leases that are due together, on one stream. Until it gets responses, it
// resends the requests every half second.
func TestManyLeasesStayAlive(t *testing.T) {
	count, all := many(3000)
	// The TTL leaves a busy machine 20 s for the renewals.
	ttl, pause := 30*time.Second, 1500*time.Millisecond
	if all {
		pause = 5 * time.Second
	}
	client, dialed := counted(t)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	ids := make([]clientv3.LeaseID, count)
	ended := make(chan clientv3.LeaseID, count)
	inParallel(t, count, func(n int) error {
		granted, err := client.Grant(ctx, int64(ttl/time.Second))
		if err != nil {
			return err
		}
		ids[n] = granted.ID
		alive, err := client.KeepAlive(ctx, granted.ID)
		go func() {
			for range alive {
			}
			ended <- granted.ID
		}()
		return err
	})
	if pid, err := strconv.Atoi(os.Getenv("CLIENTS_PID")); err == nil {
		syscall.Kill(pid, syscall.SIGSTOP)
		time.Sleep(pause)
		syscall.Kill(pid, syscall.SIGCONT)
	}
	// The client renews each lease after a third of its TTL.
	time.Sleep(ttl / 2)
	equal(t, "leases that the client lost", len(ended), 0)
	equal(t, "connections", dialed.Load(), 1)
	there := map[int64]bool{}
	for _, lease := range must(leases.LeaseLeases(callContext(t), &pb.LeaseLeasesRequest{}))(t).Leases {
		there[lease.ID] = true
	}
	for _, id := range ids {
		if !there[int64(id)] {
			t.Fatalf("lease %x is gone", id)
		}
	}
	inParallel(t, count, func(n int) error {
		_, err := client.Revoke(ctx, ids[n])
		return err
	})
}

// The client creates all watches before it reads the first response.
func TestManyWatchesInOneBatch(t *testing.T) {
	at := keyPrefix(t)
	count, _ := many(5000)
	client, dialed := counted(t)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	stream := must(pb.NewWatchClient(client.ActiveConnection()).Watch(ctx))(t)
	for n := range count {
		key := fmt.Appendf(nil, "%s%d", at, n)
		if err := stream.Send(create(&pb.WatchCreateRequest{Key: key})); err != nil {
			t.Fatal(err)
		}
	}
	for n := range count {
		created := must(stream.Recv())(t)
		equal(t, "created in order", created.WatchId, int64(n))
	}
	inParallel(t, count, func(n int) error {
		_, err := client.Put(ctx, fmt.Sprint(at, n), "v")
		return err
	})
	heard := map[int64]bool{}
	for len(heard) < count {
		response := must(stream.Recv())(t)
		if len(response.Events) != 1 || heard[response.WatchId] {
			t.Fatalf("one event for each watch: %v", response)
		}
		heard[response.WatchId] = true
	}
	equal(t, "connections", dialed.Load(), 1)
}

// Many leases expire together, and half of them have keys. The keys of each lease are deleted in
// one revision. Another client writes meanwhile. With -v, the test prints the speed.
func TestManyLeasesExpireTogether(t *testing.T) {
	at := keyPrefix(t)
	count, all := many(4000)
	ttl := int64(5)
	if all {
		ttl = 20
	}
	client, _ := counted(t)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	watching := client.Watch(ctx, at, clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithCreatedNotify())
	<-watching
	ids := make([]clientv3.LeaseID, count)
	// On a busy machine, a lease can expire before the test has used it.
	requested := make([]time.Time, count)
	mayHaveExpired := func(n int) bool { return time.Since(requested[n]) >= time.Duration(ttl)*time.Second }
	var keys atomic.Int64
	inParallel(t, count, func(n int) error {
		requested[n] = time.Now()
		granted, err := client.Grant(ctx, ttl)
		if err != nil {
			return err
		}
		ids[n] = granted.ID
		if n%2 == 1 {
			return nil
		}
		key := fmt.Sprint(at, n)
		_, err = client.Txn(ctx).Then(clientv3.OpPut(key, "", clientv3.WithLease(granted.ID)),
			clientv3.OpPut(key+"/", "", clientv3.WithLease(granted.ID))).Commit()
		if errors.Is(err, rpctypes.ErrLeaseNotFound) && mayHaveExpired(n) {
			return nil
		}
		keys.Add(2)
		return err
	})
	speed := func(what string, began time.Time) {
		t.Logf("%s: %.0f leases per second", what, float64(count)/time.Since(began).Seconds())
	}

	// Renew all leases, so that they expire at the same time.
	began := time.Now()
	stream := must(leases.LeaseKeepAlive(ctx))(t)
	go func() {
		for _, id := range ids {
			stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)})
		}
	}()
	for n, id := range ids {
		renewed := must(stream.Recv())(t)
		equal(t, "renewed in order", renewed.ID, int64(id))
		if renewed.TTL != 0 || !mayHaveExpired(n) {
			equal(t, "ttl", renewed.TTL, ttl)
		}
	}
	speed("renewed on one stream", began)

	for deleted := 0; deleted < int(keys.Load()); {
		response := <-watching
		if err := response.Err(); err != nil {
			t.Fatal(err)
		}
		if deleted == 0 {
			began = time.Now()
		}
		deleted += len(response.Events)
		for i := 0; i < len(response.Events); i += 2 {
			one, other := response.Events[i].Kv, response.Events[i+1].Kv
			if string(other.Key) != string(one.Key)+"/" || other.ModRevision != one.ModRevision {
				t.Fatalf("%v was deleted without %v", one, other)
			}
		}
		put(t, at+"beside", "")
	}
	speed("expired", began)
	inParallel(t, count, func(n int) error {
		for {
			left, err := client.TimeToLive(ctx, ids[n])
			if err != nil || left.TTL == -1 {
				return err
			}
		}
	})
}
