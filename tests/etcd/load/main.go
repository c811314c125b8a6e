// Generates the loads of `cargo xtask bench` that `raftlet bench` can't: random arrivals, values of varying size, writes
// to several etcd modules, and watches. It uses etcd's gRPC API, so the same command measures etcd and Raftlet.
//
//	go run ./load -writers 100 -connections 100 -modules 10 127.0.0.1:8080 127.0.0.1:8081 127.0.0.1:8082
//	go run ./load -watches 1000 -streams 20 -connections 20 127.0.0.1:2379
//
// It prints the rate and latency of writes, or the rate of delivered events, as JSON. Any failed request ends it with status 1.
package main

import (
	"context"
	cryptorand "crypto/rand"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	watchedWrites = 20
	// The time that connecting and creating watches may take, in addition to -duration.
	setupTimeout = 3 * time.Minute
)

var (
	connections = flag.Int("connections", 6, "number of connections, spread over the addresses")
	modules     = flag.Int("modules", 0, "spread the connections over this many host names: etcd-0.localhost, etcd-1.localhost and so on (Raftlet only)")
	writers     = flag.Int("writers", 50, "number of concurrent writers")
	rate        = flag.Float64("rate", 0, "start this many writes per second at random times, instead of using -writers")
	duration    = flag.Duration("duration", 4*time.Second, "maximum time to write for")
	writesMax   = flag.Int64("writes-max", math.MaxInt64, "maximum number of writes")
	bytesMin    = flag.Int("value-bytes-min", 100, "minimum size of a value")
	bytesMax    = flag.Int("value-bytes-max", 100, "maximum size of a value")
	watches     = flag.Int("watches", 0, "measure the fan-out to this many watches of one key, instead of writes")
	streams     = flag.Int("streams", 1, "number of streams that the watches are spread over")
	others      = flag.Int("other-watches", 0, "number of further watches on these streams, of keys that nobody writes")
	idle        = flag.Bool("idle", false, "give each watch its own key, print \"created\", and keep the watches open")
	progress    = flag.Bool("progress", false, "ask for progress notifications")
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// connect opens connection number n. It sends one read, so that no measurement includes the handshake.
func connect(ctx context.Context, n int) *grpc.ClientConn {
	options := []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy()}
	if *modules > 0 {
		options = append(options, grpc.WithAuthority(fmt.Sprintf("etcd-%d.localhost", n%*modules)))
	}
	connection := must(grpc.NewClient("passthrough:///"+flag.Arg(n%flag.NArg()), options...))
	must(pb.NewKVClient(connection).Range(ctx, &pb.RangeRequest{Key: []byte("/load")}))
	return connection
}

func newKey() []byte {
	return fmt.Appendf(nil, "/load/%016x", rand.Uint64())
}

// noise is far larger than the window of any compression, so values don't compress even next to each other.
var noise = sync.OnceValue(func() []byte {
	buffer := make([]byte, 16<<20+*bytesMax)
	must(cryptorand.Read(buffer))
	return buffer
})

func newValue() []byte {
	size := *bytesMin + rand.IntN(*bytesMax-*bytesMin+1)
	return noise()[rand.IntN(len(noise())-size):][:size]
}

// write puts new keys, and returns the number of writes per second and their sorted latencies in microseconds.
func write(ctx context.Context, pool []*grpc.ClientConn) (float64, []int64) {
	var started atomic.Int64
	var running sync.WaitGroup
	var lock sync.Mutex
	var latencies []int64
	put := func(n int, since time.Time) {
		must(pb.NewKVClient(pool[n%len(pool)]).Put(ctx, &pb.PutRequest{Key: newKey(), Value: newValue()}))
		lock.Lock()
		defer lock.Unlock()
		latencies = append(latencies, time.Since(since).Microseconds())
	}
	noise()
	start := time.Now()
	isRunning := func() bool { return time.Since(start) < *duration && started.Add(1) <= *writesMax }
	if *rate > 0 {
		// A Poisson process. Latency counts from the planned time, so a stalled generator hides nothing.
		for due := start; isRunning(); due = due.Add(time.Duration(rand.ExpFloat64() / *rate * 1e9)) {
			sleepUntil(due)
			running.Go(func() { put(rand.Int(), due) })
		}
	} else {
		for writer := range *writers {
			running.Go(func() {
				for isRunning() {
					put(writer, time.Now())
				}
			})
		}
	}
	running.Wait()
	seconds := time.Since(start).Seconds()
	slices.Sort(latencies)
	return float64(len(latencies)) / seconds, latencies
}

// sleepUntil is more precise than time.Sleep, which can round up to a millisecond.
func sleepUntil(due time.Time) {
	for left := time.Until(due); left > 0; left = time.Until(due) {
		timeout := syscall.NsecToTimespec(left.Nanoseconds())
		_ = syscall.Nanosleep(&timeout, nil) // a signal can interrupt it
	}
}

// watch opens a stream and creates its share of the watches, one after the other.
func watch(ctx context.Context, connection *grpc.ClientConn, key func() []byte) pb.Watch_WatchClient {
	stream := must(pb.NewWatchClient(connection).Watch(ctx))
	for n := range *others / *streams + *watches / *streams {
		create := &pb.WatchCreateRequest{Key: key(), ProgressNotify: *progress}
		if n < *others / *streams {
			create.Key = newKey()
		}
		if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			log.Fatal(err)
		}
		response := must(stream.Recv())
		for !response.Created && !response.Canceled { // a progress notification
			response = must(stream.Recv())
		}
		if response.Canceled {
			log.Fatalf("the watch was not created: %v", response)
		}
	}
	return stream
}

// hold creates watches of keys that nobody writes, and never returns.
func hold(ctx context.Context, pool []*grpc.ClientConn) {
	var created sync.WaitGroup
	created.Add(*streams)
	for n := range *streams {
		go func() {
			stream := watch(ctx, pool[n%len(pool)], newKey)
			created.Done()
			for {
				must(stream.Recv())
			}
		}()
	}
	created.Wait()
	fmt.Println("created")
	select {}
}

// fanOut writes one key, waits until all watches have received all writes, and returns the number of events per second.
func fanOut(ctx context.Context, pool []*grpc.ClientConn) float64 {
	key, perStream := newKey(), *watches / *streams
	var created, delivered sync.WaitGroup
	created.Add(*streams)
	for n := range *streams {
		delivered.Go(func() {
			stream := watch(ctx, pool[n%len(pool)], func() []byte { return key })
			created.Done()
			for missing := perStream * watchedWrites; missing > 0; {
				missing -= len(must(stream.Recv()).Events)
			}
		})
	}
	created.Wait()

	kv, value := pb.NewKVClient(connect(ctx, 0)), newValue()
	start := time.Now()
	for range watchedWrites {
		must(kv.Put(ctx, &pb.PutRequest{Key: key, Value: value}))
	}
	delivered.Wait()
	return float64(*watches*watchedWrites) / time.Since(start).Seconds()
}

func main() {
	flag.Parse()
	switch {
	case flag.NArg() == 0:
		log.Fatal("pass the nodes' addresses, as HOST:PORT, after the flags")
	case *connections < 1 || *streams < 1 || *watches%*streams != 0:
		log.Fatal("-connections and -streams must be positive, and -watches a multiple of -streams")
	case *bytesMin < 0 || *bytesMin > *bytesMax:
		log.Fatal("-value-bytes-min must be between 0 and -value-bytes-max")
	}
	// A timer instead of a deadline, which gRPC would send with every request.
	time.AfterFunc(*duration+setupTimeout, func() { log.Fatal("timed out waiting for the cluster") })
	ctx := context.Background()
	pool := make([]*grpc.ClientConn, *connections)
	for n := range pool {
		pool[n] = connect(ctx, n)
	}
	if *idle {
		hold(ctx, pool)
	}
	if *watches > 0 {
		fmt.Printf("{\"ops_per_second\":%.1f}\n", fanOut(ctx, pool))
	} else if perSecond, sorted := write(ctx, pool); len(sorted) > 0 {
		p50, p99 := sorted[len(sorted)/2], sorted[len(sorted)*99/100]
		fmt.Printf("{\"ops_per_second\":%.1f,\"latency_us\":{\"p50\":%d,\"p99\":%d}}\n", perSecond, p50, p99)
	}
}
