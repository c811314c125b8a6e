// Package testserver stands in for the one of k8s.io/apiserver, whose storage tests then run on a Raftlet cluster instead of an
// embedded etcd. `run.sh` puts it in its place.
package testserver

import (
	"bytes"
	"fmt"
	"math/rand"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const (
	nodes       = 3
	readyWithin = 2 * time.Minute
)

var starting sync.Mutex

// NewTestConfig returns what the tests ask for. Only the ports and TLS matter here.
func NewTestConfig(t testing.TB) *embed.Config {
	config := embed.NewConfig()
	config.Dir = t.TempDir()
	address := url.URL{Scheme: "http", Host: net.JoinHostPort("localhost", strconv.Itoa(freePorts(t)))}
	config.ListenClientUrls, config.AdvertiseClientUrls = []url.URL{address}, []url.URL{address}
	return config
}

// freePorts returns the first of several free ports. Those 1,000 above and below, which `cluster start` uses, are free
// too.
func freePorts(t testing.TB) int {
	for range 1000 {
		first := 12000 + 10*rand.Intn(700)
		if isFree(first-1000) && isFree(first) && isFree(first+1000) {
			return first
		}
	}
	t.Fatal("no ports are free")
	return 0
}

func isFree(first int) bool {
	for port := first; port < first+nodes; port++ {
		listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if err != nil {
			return false
		}
		listener.Close()
	}
	return true
}

// RunEtcd starts a cluster with etcd's API, and returns a client of it. It ends with the test.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Helper()
	// Others take no ports meanwhile.
	starting.Lock()
	defer starting.Unlock()
	if config == nil {
		config = NewTestConfig(t)
	}
	tls, err := config.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	if !config.ClientTLSInfo.Empty() {
		t.Skip("this cluster has no TLS")
	}
	port, _ := strconv.Atoi(config.ListenClientUrls[0].Port())
	dir := t.TempDir()
	args := []string{"cluster", "start", "--dir", dir, "--port", strconv.Itoa(port), "--nodes", strconv.Itoa(nodes)}
	cluster := exec.Command(os.Getenv("RAFTLET"), append(args, "--module", os.Getenv("RAFTLET_MODULE"))...)
	var output bytes.Buffer
	cluster.Stdout, cluster.Stderr = &output, &output
	if err := cluster.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- cluster.Wait() }()
	t.Cleanup(func() {
		cluster.Process.Signal(syscall.SIGTERM)
		<-ended
	})
	var endpoints []string
	for node := range nodes {
		endpoints = append(endpoints, fmt.Sprintf("http://127.0.0.1:%d", port+node))
	}
	client, err := kubernetes.New(clientv3.Config{TLS: tls, Endpoints: endpoints, DialTimeout: 10 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	for _, endpoint := range endpoints {
		for deadline := time.Now().Add(readyWithin); !isReady(endpoint); time.Sleep(20 * time.Millisecond) {
			select {
			case why := <-ended:
				ended <- why
				t.Fatalf("the cluster has ended: %v\n%s", why, output.String())
			default:
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s isn't ready\n%s", endpoint, output.String())
			}
		}
	}
	if interval := config.WatchProgressNotifyInterval; interval != embed.NewConfig().WatchProgressNotifyInterval {
		seconds := fmt.Sprintf("WATCH_PROGRESS_NOTIFY_SECONDS=%d", max(1, int(interval.Seconds())))
		args := []string{"module", "deploy", os.Getenv("RAFTLET_MODULE"), "--set", seconds, "--admin", fmt.Sprintf("127.0.0.1:%d", port-1000)}
		if said, err := exec.Command(os.Getenv("RAFTLET"), args...).CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, said)
		}
	}
	if pause, err := time.ParseDuration(os.Getenv("RAFTLET_KILL_EVERY")); err == nil {
		go killNodes(t, dir, pause)
	}
	recorder := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, recorder)
	client.Kubernetes = recorder
	return client
}

func isReady(endpoint string) bool {
	reply, err := http.Get(endpoint + "/_/ready")
	if err != nil {
		return false
	}
	reply.Body.Close()
	return reply.StatusCode == http.StatusOK
}

// killNodes kills one node after the other, as long as the test runs. `cluster start` starts them again.
func killNodes(t testing.TB, dir string, pause time.Duration) {
	for node := 1; ; node = node%nodes + 1 {
		select {
		case <-t.Context().Done():
			return
		case <-time.After(pause):
		}
		text, err := os.ReadFile(filepath.Join(dir, fmt.Sprintf("node-%d", node), "pid"))
		if err != nil {
			continue
		}
		if pid, err := strconv.Atoi(strings.TrimSpace(string(text))); err == nil {
			syscall.Kill(pid, syscall.SIGKILL)
		}
	}
}
