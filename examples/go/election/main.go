// Waits until it is the leader, and leads for as long as it has its lease.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: election HOST:PORT NAME")
	}
	client, err := clientv3.NewFromURL(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	ctx := clientv3.WithRequireLeader(context.Background())

	// A session is a lease that the client renews.
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		<-session.Done()
		log.Fatal("the lease is lost")
	}()
	name := os.Args[2]
	election := concurrency.NewElection(session, "election")
	if err := election.Campaign(ctx, name); err != nil {
		log.Fatal(err)
	}
	// A leader that was paused may have been replaced, so its writes are conditional on its key.
	isLeader := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
	written, err := client.Txn(ctx).If(isLeader).Then(clientv3.OpPut("work/owner", name)).Commit()
	if err != nil {
		log.Fatal(err)
	}
	if !written.Succeeded {
		log.Fatal("the lease is lost")
	}
	fmt.Println(name, "leads")
	select {}
}
