// Measures operations whose cost grows with the store: pagination, compaction under load, and writes with many watches.
// It works with both etcd and Raftlet:
//
//	go run ./large -keys 1000000 localhost:8080,localhost:8081,localhost:8082
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	ctx     = context.Background()
	keys    = flag.Int("keys", 1_000_000, "keys in the store")
	watches = flag.Int("watches", 10_000, "watches of keys that nobody writes; a tenth as many are of one key")
)

func key(n int) string { return fmt.Sprintf("/large/%08d", n) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(endpoints []string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 10 * time.Second})
	check(err)
	return client
}

// fill writes keys in transactions of 128.
func fill(client *clientv3.Client, first, last int) {
	var group sync.WaitGroup
	next := atomic.Int64{}
	next.Store(int64(first))
	value := strings.Repeat("x", 100)
	for range 16 {
		group.Go(func() {
			for {
				from := int(next.Add(128)) - 128
				if from >= last {
					return
				}
				var puts []clientv3.Op
				for n := from; n < min(from+128, last); n++ {
					puts = append(puts, clientv3.OpPut(key(n), value))
				}
				_, err := client.Txn(ctx).Then(puts...).Commit()
				check(err)
			}
		})
	}
	group.Wait()
}

// write runs 50 writers for a while. It returns the writes per second, and the longest pause between writes.
func write(client *clientv3.Client, lasts time.Duration, meanwhile func()) (float64, time.Duration) {
	end := time.Now().Add(lasts)
	done := make(chan time.Time, 1<<20)
	var group sync.WaitGroup
	for n := range 50 {
		group.Go(func() {
			for time.Now().Before(end) {
				_, err := client.Put(ctx, fmt.Sprintf("/written/%d", n), "x")
				check(err)
				done <- time.Now()
			}
		})
	}
	go meanwhile()
	group.Wait()
	close(done)
	var times []time.Time
	for at := range done {
		times = append(times, at)
	}
	slices.SortFunc(times, time.Time.Compare)
	longest := time.Duration(0)
	for n := 1; n < len(times); n++ {
		longest = max(longest, times[n].Sub(times[n-1]))
	}
	return float64(len(times)) / lasts.Seconds(), longest
}

func median(times []time.Duration) time.Duration {
	slices.Sort(times)
	return times[len(times)/2]
}

func main() {
	flag.Parse()
	endpoints := strings.Split(flag.Arg(0), ",")
	client := connect(endpoints)
	begun := time.Now()
	fill(client, 0, *keys)
	fmt.Printf("%d keys: filled in %.1f s\n", *keys, time.Since(begun).Seconds())

	var pages []time.Duration
	for range 200 {
		begun := time.Now()
		page, err := client.Get(ctx, key(rand.IntN(*keys-500)), clientv3.WithRange("/large0"), clientv3.WithLimit(500))
		check(err)
		if len(page.Kvs) != 500 {
			log.Fatalf("a page has %d keys", len(page.Kvs))
		}
		pages = append(pages, time.Since(begun))
	}
	fmt.Printf("a page of 500: %v\n", median(pages))

	nothing := func() {}
	rate, pause := write(client, 5*time.Second, nothing)
	fmt.Printf("writes: %.0f a second, longest pause %v\n", rate, pause)

	fill(client, 0, *keys/5)
	reply, err := client.Get(ctx, "x")
	check(err)
	rate, pause = write(client, 10*time.Second, func() {
		time.Sleep(time.Second)
		_, err := client.Compact(ctx, reply.Header.Revision)
		check(err)
	})
	fmt.Printf("writes beside a compaction: %.0f a second, longest pause %v\n", rate, pause)

	// Each client has one connection, and all watches of a client share a stream.
	seen := atomic.Int64{}
	watch := func(client *clientv3.Client, key string) {
		events := client.Watch(ctx, key, clientv3.WithCreatedNotify())
		<-events
		go func() {
			for some := range events {
				seen.Add(int64(len(some.Events)))
			}
		}()
	}
	var group sync.WaitGroup
	for n := range 20 {
		client := connect(endpoints[n%len(endpoints) : n%len(endpoints)+1])
		group.Go(func() {
			for each := range *watches / 20 {
				watch(client, fmt.Sprintf("/unwritten/%d/%d", n, each))
				if each%10 == 0 {
					watch(client, "/hot")
				}
			}
		})
	}
	group.Wait()
	rate, pause = write(client, 5*time.Second, nothing)
	fmt.Printf("writes beside %d watches of others: %.0f a second, longest pause %v\n", *watches+*watches/10, rate, pause)
	begun = time.Now()
	for range 20 {
		_, err := client.Put(ctx, "/hot", "x")
		check(err)
	}
	wanted := int64(*watches / 20 / 10 * 20 * 20)
	for seen.Load() < wanted && time.Since(begun) < time.Minute {
		time.Sleep(time.Millisecond)
	}
	fmt.Printf("20 writes of a key with %d watches: all %d events after %v\n", *watches/10, seen.Load(), time.Since(begun))
}
