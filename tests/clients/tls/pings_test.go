package tls

import (
	"crypto/tls"
	"io"
	"testing"
	"time"
)

// Without TLS, etcd disconnects a client that keeps pinging a connection without calls. With TLS it
// does not, so a client may be configured to do that.
func TestIdleConnectionMayPing(t *testing.T) {
	const settings, ping, goAway = 4, 6, 7
	config := config(t, true)
	config.NextProtos = []string{"h2"}
	connection, err := tls.Dial("tcp", endpoint, config)
	if err != nil {
		t.Fatal(err)
	}
	defer connection.Close()
	connection.SetDeadline(time.Now().Add(time.Minute))
	send := func(bytes []byte) {
		if _, err := connection.Write(bytes); err != nil {
			t.Fatal(err)
		}
	}
	receive := func(count int) []byte {
		bytes := make([]byte, count)
		if _, err := io.ReadFull(connection, bytes); err != nil {
			t.Fatal(err)
		}
		return bytes
	}
	send([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
	send([]byte{0, 0, 0, settings, 0, 0, 0, 0, 0})
	for sent := 1; sent <= 10; sent++ {
		send(append([]byte{0, 0, 8, ping, 0, 0, 0, 0, 0}, "any data"...))
		for kind := byte(0); kind != ping; {
			head := receive(9)
			payload := receive(int(head[0])<<16 | int(head[1])<<8 | int(head[2]))
			kind = head[3]
			if kind == goAway {
				t.Fatalf("disconnected after %d pings: %q", sent, payload)
			}
		}
	}
}
