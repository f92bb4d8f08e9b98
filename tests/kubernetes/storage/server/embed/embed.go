// Package embed replaces etcd's package of the same name in Kubernetes' storage tests. It has only what those tests use,
// and runs the binary $CORED as a child process where etcd would run in the test's own process.
package embed

import (
	"bufio"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Config has the fields that the tests set.
type Config struct {
	Name                        string
	Dir                         string
	InitialCluster              string
	ListenClientUrls            []url.URL
	AdvertiseClientUrls         []url.URL
	ListenPeerUrls              []url.URL
	AdvertisePeerUrls           []url.URL
	ClientTLSInfo               transport.TLSInfo
	QuotaBackendBytes           int64
	UnsafeNoFsync               bool
	WatchProgressNotifyInterval time.Duration
	ZapLoggerBuilder            any
}

// NewConfig returns etcd's defaults.
func NewConfig() *Config { return &Config{WatchProgressNotifyInterval: 10 * time.Minute} }

// InitialClusterFromName is not needed for a single member.
func (*Config) InitialClusterFromName(string) string { return "" }

// NewZapLoggerBuilder ignores the test's logger. The server's errors go to standard error.
func NewZapLoggerBuilder(any) any { return nil }

// Etcd is a running server.
type Etcd struct {
	Server *Server
}

// Server is the child process.
type Server struct {
	process  *os.Process
	endpoint string
	ready    chan struct{}
	exited   chan error
	stopping atomic.Bool
}

// StartEtcd starts a single member.
func StartEtcd(config *Config) (*Etcd, error) {
	// The test has found this port free. On 127.0.0.1, an outgoing connection could take it before the server binds it.
	endpoint := "http://127.0.0.2:" + config.ListenClientUrls[0].Port()
	server := &Server{endpoint: endpoint, ready: make(chan struct{}), exited: make(chan error, 1)}
	command := exec.Command(os.Getenv("CORED"),
		"--data-dir="+config.Dir,
		"--listen-client-urls="+endpoint,
		"--advertise-client-urls="+endpoint,
		"--listen-peer-urls=http://127.0.0.1:0",
		fmt.Sprint("--quota-backend-bytes=", config.QuotaBackendBytes),
		fmt.Sprint("--unsafe-no-fsync=", config.UnsafeNoFsync),
		fmt.Sprint("--watch-progress-notify-interval=", config.WatchProgressNotifyInterval))
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	log, err := command.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	server.process = command.Process
	go server.supervise(command, bufio.NewScanner(log))
	return &Etcd{Server: server}, nil
}

// supervise reads the log until the process exits. An unexpected exit fails the whole run.
func (s *Server) supervise(command *exec.Cmd, log *bufio.Scanner) {
	var lines []string
	for isReady := false; log.Scan(); {
		lines = append(lines, log.Text())
		if !isReady && strings.Contains(log.Text(), "ready to serve client requests") {
			isReady = true
			close(s.ready)
		}
	}
	err := command.Wait()
	if !s.stopping.Load() {
		panic(fmt.Sprintf("the server exited (%v):\n%s", err, strings.Join(lines, "\n")))
	}
	close(s.exited)
}

// Close kills the server and waits until it has exited.
func (e *Etcd) Close() {
	e.Server.Stop()
	<-e.Server.exited
}

// Err is closed when the server has exited.
func (e *Etcd) Err() <-chan error { return e.Server.exited }

// Stop kills the server.
func (s *Server) Stop() {
	s.stopping.Store(true)
	s.process.Kill()
}

// ReadyNotify is closed when the server accepts requests.
func (s *Server) ReadyNotify() <-chan struct{} { return s.ready }

// Cluster returns the only member.
func (s *Server) Cluster() *Server { return s }

// ClientURLs returns the endpoint for clients.
func (s *Server) ClientURLs() []string { return []string{s.endpoint} }
