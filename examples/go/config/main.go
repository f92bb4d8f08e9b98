// Prints the configuration below config/, and then every change to it.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: config HOST:PORT")
	}
	client, err := clientv3.NewFromURL(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	ctx := clientv3.WithRequireLeader(context.Background())
	for {
		log.Println("starting over:", follow(ctx, client))
		time.Sleep(time.Second)
	}
}

// The client resumes the watch after a lost connection. It ends if the changes that it still needs
// have been compacted, or if the member has no leader.
func follow(ctx context.Context, client *clientv3.Client) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	current, err := client.Get(ctx, "config/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	fmt.Println("RESET")
	for _, kv := range current.Kvs {
		fmt.Printf("PUT %s %s\n", kv.Key, kv.Value)
	}
	next := clientv3.WithRev(current.Header.Revision + 1)
	for response := range client.Watch(ctx, "config/", clientv3.WithPrefix(), next) {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			fmt.Printf("%s %s %s\n", event.Type, event.Kv.Key, event.Kv.Value)
		}
	}
	return ctx.Err()
}
