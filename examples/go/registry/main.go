// Registers an address for as long as this process runs, and lists all instances.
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
		log.Fatal("usage: registry HOST:PORT ADDRESS")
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
	address := os.Args[2]
	if _, err := client.Put(ctx, "services/web/"+address, address, clientv3.WithLease(session.Lease())); err != nil {
		log.Fatal(err)
	}
	instances, err := client.Get(ctx, "services/web/", clientv3.WithPrefix())
	if err != nil {
		log.Fatal(err)
	}
	for _, kv := range instances.Kvs {
		fmt.Printf("instance %s\n", kv.Value)
	}
	<-session.Done()
	log.Fatal("the lease is lost")
}
