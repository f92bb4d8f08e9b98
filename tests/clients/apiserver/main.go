// Command apiserver generates the load of a Kubernetes control plane with etcd's Go client, for perf/run control-plane.
//
// Like kube-apiserver, it has one client for each resource, with mutual TLS and keepalives, and it updates an object with a
// transaction that has a deadline. The clients are assigned to the endpoints round-robin. Three of them watch each resource
// with prev_kv, as three API servers would.
//
// It prints "start" after the warm-up, and the number of updates once all their events have arrived. It then keeps its
// connections until standard input is closed. The caller can thus measure the servers between the two lines.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
)

const (
	resources          = 60
	objectsPerResource = 5
	watchesPerResource = 3
	valueBytes         = 500
	// kube-apiserver's timeout for a write.
	callTimeout = 34 * time.Second
	warmup      = 500 * time.Millisecond
)

type object struct {
	client   *kubernetes.Client
	key      string
	revision int64
}

type load struct {
	// The objects that have no update in flight.
	idle chan *object
	// Counts the responses and events that have not arrived yet.
	pending sync.WaitGroup
	random  *rand.Rand
	value   []byte
}

func main() {
	endpoints := flag.String("endpoints", "https://127.0.0.1:2379", "the members, separated by commas")
	certificates := flag.String("certificates", ".", "the directory with ca.crt, client.crt and client.key")
	prefix := flag.String("prefix", "/registry", "a prefix that has no keys yet")
	rate := flag.Float64("rate", 500, "updates per second, with Poisson arrivals")
	duration := flag.Duration("duration", 10*time.Second, "the length of the measurement")
	flag.Parse()
	time.AfterFunc(*duration+2*callTimeout, func() { log.Fatal("timed out waiting for a connection or an event") })

	l := &load{idle: make(chan *object, resources*objectsPerResource), random: rand.New(rand.NewSource(1))}
	l.value = make([]byte, valueBytes)
	l.random.Read(l.value)
	clients := connect(strings.Split(*endpoints, ","), *certificates)
	directory := func(resource int) string { return fmt.Sprintf("%s/resource-%02d/", *prefix, resource) }
	for resource := range resources {
		for offset := range watchesPerResource {
			l.watch(clients[(resource+offset)%resources], directory(resource))
		}
	}
	for _, number := range l.random.Perm(cap(l.idle)) {
		resource := number % resources
		l.idle <- &object{client: clients[resource], key: fmt.Sprintf("%sdefault/object-%08d", directory(resource), number)}
	}
	for range cap(l.idle) {
		l.update()
	}
	l.run(*rate, warmup)
	fmt.Println("start")
	fmt.Println(l.run(*rate, *duration))
	_, err := io.Copy(io.Discard, os.Stdin)
	check(err)
}

func connect(endpoints []string, directory string) []*kubernetes.Client {
	files := transport.TLSInfo{TrustedCAFile: directory + "/ca.crt", CertFile: directory + "/client.crt", KeyFile: directory + "/client.key"}
	tls, err := files.ClientConfig()
	check(err)
	clients := make([]*kubernetes.Client, resources)
	for index := range clients {
		clients[index], err = kubernetes.New(clientv3.Config{
			Endpoints: []string{endpoints[index%len(endpoints)]}, TLS: tls, Logger: zap.NewNop(),
			DialKeepAliveTime: 30 * time.Second, DialKeepAliveTimeout: 10 * time.Second,
		})
		check(err)
	}
	return clients
}

// watch returns once the server has created the watcher.
func (l *load) watch(client *kubernetes.Client, prefix string) {
	responses := client.Watch(clientv3.WithRequireLeader(context.Background()), prefix,
		clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithProgressNotify(), clientv3.WithCreatedNotify())
	if !(<-responses).Created {
		log.Fatalf("%s cannot be watched", prefix)
	}
	go func() {
		for response := range responses {
			check(response.Err())
			l.pending.Add(-len(response.Events))
		}
	}()
}

// run starts updates for this long, waits for their responses and events, and returns their number.
func (l *load) run(rate float64, duration time.Duration) (updates int) {
	start := time.Now()
	for due := 0.0; due < duration.Seconds(); due += l.random.ExpFloat64() / rate {
		time.Sleep(time.Duration(due*float64(time.Second)) - time.Since(start))
		l.update()
		updates++
	}
	l.pending.Wait()
	return updates
}

// update starts an update of the object that has been idle for the longest time.
func (l *load) update() {
	object := <-l.idle
	l.pending.Add(1 + watchesPerResource)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		response, err := object.client.Kubernetes.OptimisticPut(ctx, object.key, l.value, object.revision, kubernetes.PutOptions{GetOnFailure: true})
		check(err)
		if !response.Succeeded {
			log.Fatalf("%s was changed by another client", object.key)
		}
		object.revision = response.Revision
		l.idle <- object
		l.pending.Done()
	}()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
