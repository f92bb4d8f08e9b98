package clients

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// together calls action(0) to action(count-1) concurrently.
func together(t *testing.T, count int, action func(int) error) {
	t.Helper()
	errs := make([]error, count)
	var group sync.WaitGroup
	for i := range count {
		group.Go(func() { errs[i] = action(i) })
	}
	group.Wait()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// The etcd registry of go-micro watches a prefix with previous values, and uses only the first event of
// each response. A watcher that does the same must see every service that starts or stops.
func TestRegistrySeesEveryService(t *testing.T) {
	const services, rounds = 10, 10
	at := keyPrefix(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	responses := client.Watch(ctx, at, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	equal(t, "created", (<-responses).Created, true)

	// seen counts the services of which the first event of a response has this type, up to the latest revision.
	seen := func(kind string) int {
		names := map[string]bool{}
		timeout := callContext(t)
		for latest, reached := now(t), int64(0); reached < latest; {
			select {
			case response := <-responses:
				if len(response.Events) == 0 {
					t.Fatalf("no events: %v", response.Err())
				}
				event := response.Events[0]
				equal(t, "type", event.Type.String(), kind)
				if kind == "DELETE" {
					names[string(event.PrevKv.Value)] = true
				} else {
					names[string(event.Kv.Value)] = true
				}
				reached = response.Header.Revision
			case <-timeout.Done():
				t.Fatalf("the watcher stays at revision %d of %d", reached, latest)
			}
		}
		return len(names)
	}

	for round := range rounds {
		var ids [services]clientv3.LeaseID
		for i := range ids {
			ids[i] = must(client.Grant(callContext(t), 60))(t).ID
		}
		together(t, services, func(i int) error {
			_, err := client.Put(callContext(t), fmt.Sprint(at, i), fmt.Sprint("service", i), clientv3.WithLease(ids[i]))
			return err
		})
		equal(t, "services seen to start", seen("PUT"), services)
		together(t, services, func(i int) error {
			// A service deletes its key when it shuts down. After a crash, the key ends with its lease.
			if round%2 == 0 {
				if _, err := client.Delete(callContext(t), fmt.Sprint(at, i)); err != nil {
					return err
				}
			}
			_, err := client.Revoke(callContext(t), ids[i])
			return err
		})
		equal(t, "services seen to stop", seen("DELETE"), services)
	}
}
