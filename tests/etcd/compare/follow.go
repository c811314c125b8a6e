package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	followed  = "followed/"
	leaseSecs = 10
)

// Writes numbers with etcd's own client and receives them from a watch, while the test kills a node at each output line
// that starts with "written". All must arrive in order, and a lease that is kept alive must survive.
func follow(nodes []string, count int) int {
	client, err := clientv3.New(clientv3.Config{Endpoints: nodes, DialTimeout: patience, DialKeepAliveTime: time.Second, DialKeepAliveTimeout: time.Second})
	if err != nil {
		panic(err)
	}
	defer client.Close()
	ctx := context.Background()
	lease, err := client.Grant(ctx, leaseSecs)
	if err != nil {
		panic(err)
	}
	if _, err := client.Put(ctx, "kept", "", clientv3.WithLease(lease.ID)); err != nil {
		panic(err)
	}
	kept, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		panic(err)
	}
	go func() {
		for range kept {
		}
	}()
	events := client.Watch(ctx, followed, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events
	go write(client, count)
	next, revision := 0, int64(0)
	for next < count {
		response, ok := <-events
		if !ok || response.Err() != nil {
			fmt.Println("the watch has ended:", response.Err())
			return 1
		}
		for _, event := range response.Events {
			number, _ := strconv.Atoi(string(event.Kv.Value))
			if event.Kv.ModRevision <= revision || number > next {
				fmt.Println("heard", number, "at revision", event.Kv.ModRevision, "behind", next-1, "at", revision)
				return 1
			}
			// A write whose response was lost has been retried.
			next, revision = max(next, number+1), event.Kv.ModRevision
		}
	}
	left, err := client.Get(ctx, "kept")
	if err != nil || left.Count != 1 {
		fmt.Println("the lease has ended although it was kept", err)
		return 1
	}
	fmt.Println("heard all", count)
	return 0
}

func write(client *clientv3.Client, count int) {
	for number := 0; number < count; {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_, err := client.Put(ctx, followed+"key", strconv.Itoa(number))
		cancel()
		if err != nil {
			continue
		}
		number++
		if number%(count/4) == 0 && number < count {
			fmt.Println("written", number)
		}
	}
}
