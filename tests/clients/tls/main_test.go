// Package tls tests a server that uses TLS and requires client certificates, with etcd's Go client
// and Go's HTTP client. Every expectation was first checked with etcd itself.
package tls

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// endpoint is host:port of the server. Its certificate and client.crt are signed by ca.crt, all in
// CLIENTS_CERTIFICATES.
var endpoint = os.Getenv("CLIENTS_ENDPOINT")

func config(t *testing.T, withCertificate bool) *tls.Config {
	t.Helper()
	file := func(name string) string { return filepath.Join(os.Getenv("CLIENTS_CERTIFICATES"), name) }
	authority, err := os.ReadFile(file("ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(authority)
	if withCertificate {
		pair, err := tls.LoadX509KeyPair(file("client.crt"), file("client.key"))
		if err != nil {
			t.Fatal(err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}

func dial(t *testing.T, config *tls.Config) *clientv3.Client {
	t.Helper()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + endpoint}, TLS: config, DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func TestClient(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	client := dial(t, config(t, true))
	events := client.Watch(ctx, "tls/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events
	// The large value needs several TLS records in both directions.
	large := strings.Repeat("x", 1<<20)
	for _, value := range []string{"small", large} {
		if _, err := client.Put(ctx, "tls/key", value); err != nil {
			t.Fatal(err)
		}
		got, err := client.Get(ctx, "tls/key")
		if err != nil || string(got.Kvs[0].Value) != value {
			t.Fatalf("%d bytes: %v", len(value), err)
		}
		if event := <-events; event.Err() != nil || string(event.Events[0].Kv.Value) != value {
			t.Fatalf("a watcher of %d bytes: %v", len(value), event.Err())
		}
	}
	if _, err := client.Delete(ctx, "tls/", clientv3.WithPrefix()); err != nil {
		t.Fatal(err)
	}
}

func TestClientWithoutCertificate(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if _, err := dial(t, config(t, false)).Get(ctx, "tls/key"); err == nil {
		t.Fatal("served")
	}
	connection, err := tls.Dial("tcp", endpoint, config(t, false))
	if err == nil {
		// In TLS 1.3, the client receives the error after its side of the handshake is complete.
		_, err = connection.Read(make([]byte, 1))
	}
	if err == nil || !strings.Contains(err.Error(), "certificate required") {
		t.Fatal(err)
	}
}

func TestSessionsAreResumed(t *testing.T) {
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		config := config(t, true)
		config.ClientSessionCache = tls.NewLRUClientSessionCache(1)
		config.MaxVersion = version
		for _, resumed := range []bool{false, true} {
			// Each request uses a new connection.
			client := http.Client{Transport: &http.Transport{TLSClientConfig: config.Clone(), DisableKeepAlives: true, ForceAttemptHTTP2: true}}
			response, err := client.Get("https://" + endpoint + "/health")
			if err != nil {
				t.Fatal(err)
			}
			body, err := io.ReadAll(response.Body)
			response.Body.Close()
			if err != nil || !strings.Contains(string(body), `"health":"true"`) {
				t.Fatalf("%s: %v", body, err)
			}
			if response.ProtoMajor != 2 || response.TLS.DidResume != resumed {
				t.Fatalf("%s with %s, resumed: %v", response.Proto, tls.VersionName(version), response.TLS.DidResume)
			}
		}
	}
}
