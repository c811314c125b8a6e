// Command objects writes many objects to a Kubernetes API server, with parallel requests, while it kills the nodes that keep them. At
// last each list must have exactly what was acknowledged, and each watch must have seen every change, once and in order.
//
// Every object has a version of its own, which counts its changes. So a missed event is a gap, and a repeated one is a step back.
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

var (
	count       = flag.Int("count", 1000, "objects to create")
	clients     = flag.Int("clients", 32, "parallel requests")
	page        = flag.Int("page", 500, "objects in a page of a list")
	watchers    = flag.Int("watchers", 2, "parallel watches")
	readerCount = flag.Int("readers", 1, "clients that list all objects, again and again, as long as they change")
	size        = flag.Int("size", 0, "further bytes in each object")
	dir         = flag.String("dir", "", "folder of the `cluster` whose nodes are killed")
	port        = flag.Int("port", 0, "client port of its first node")
	ready       = flag.String("ready", "/_/ready", "path at which a node says that it is ready")
	kills       = flag.Int("kills", 0, "nodes to kill, one after the other; the changes go on until then")
)

// Versions of an object that say how far it is.
const (
	absent  = -1
	deleted = -2
)

func main() {
	log.SetFlags(0)
	flag.Parse()
	api := newAPI()
	if objects, _ := api.list(*page, func() {}); len(objects) > 0 {
		log.Fatalf("%s has objects already: delete them", *resource)
	}
	// versions[n] is what the server has acknowledged of object n.
	versions := make([]atomic.Int64, *count)
	for n := range versions {
		versions[n].Store(absent)
	}
	var watches []*watch
	for range *watchers {
		watches = append(watches, startWatch(api))
	}
	readers := startReaders(api, versions)
	write(api, versions, killNodes())
	fmt.Printf("%d lists read meanwhile\n", readers.end())
	check(api, versions, watches)
	api.report()
	if failures.Load() > 0 {
		fmt.Printf("%d faults\n", failures.Load())
		os.Exit(1)
	}
}

// write creates all objects, deletes a tenth, and changes others until all nodes were killed that should be.
func write(api *api, versions []atomic.Int64, killed <-chan struct{}) {
	began := time.Now()
	inParallel(func(n int) {
		api.create(name(n), 0)
		versions[n].Store(0)
	})
	fmt.Printf("%d objects created in %.1f s\n", *count, time.Since(began).Seconds())
	began = time.Now()
	round := int64(0)
	for ended := false; !ended; {
		select {
		case <-killed:
			ended = true
		default:
		}
		round++
		inParallel(func(n int) {
			switch {
			case n%10 == 0 && round == 1:
				// A list may miss it from now on.
				versions[n].Store(deleted)
				api.delete(name(n))
			case n%2 == 0 && n%10 != 0:
				api.change(name(n), round)
				versions[n].Store(round)
			}
		})
	}
	fmt.Printf("a tenth deleted, and four tenths changed %d times, in %.1f s\n", round, time.Since(began).Seconds())
	// Events arrive in order, so a watch that sees this one has received all others.
	api.create(last, 0)
}

// check compares the server's objects with the writes that it has acknowledged.
func check(api *api, versions []atomic.Int64, watches []*watch) {
	want := map[string]int64{last: 0}
	for n := range versions {
		if version := versions[n].Load(); version != deleted {
			want[name(n)] = version
		}
	}
	for _, limit := range []int{*page, 0} {
		began, pages := time.Now(), 0
		objects, _ := api.list(limit, func() { pages++ })
		took := time.Since(began)
		compare(fmt.Sprintf("the list in pages of %d", limit), want, versionsOf(objects))
		fmt.Printf("%d objects listed in %d pages, %.1f ms each\n", len(objects), pages, took.Seconds()*1000/float64(pages))
	}
	for n, watch := range watches {
		watch.untilLast()
		compare(fmt.Sprintf("watch %d", n+1), want, watch.versions)
		fmt.Printf("watch %d: %d events in %d requests, %d new lists\n", n+1, watch.events, watch.requests, watch.lists)
	}
}

const last = "the-last"

func name(n int) string { return fmt.Sprintf("object-%07d", n) }

// inParallel does the work for each object, with as many clients as there are.
func inParallel(work func(n int)) {
	var next atomic.Int64
	var all sync.WaitGroup
	for range *clients {
		all.Go(func() {
			for n := int(next.Add(1)) - 1; n < *count; n = int(next.Add(1)) - 1 {
				work(n)
			}
		})
	}
	all.Wait()
}

var failures atomic.Int64

// fault notes that something is wrong. The first ones are printed.
func fault(format string, values ...any) {
	if failures.Add(1) <= 20 {
		log.Printf("FAULT: "+format, values...)
	}
}

func compare(what string, want, got map[string]int64) {
	for name, version := range want {
		if has, ok := got[name]; !ok {
			fault("%s lacks %s", what, name)
		} else if has != version {
			fault("%s has version %d of %s, not %d", what, has, name, version)
		}
	}
	for name := range got {
		if _, ok := want[name]; !ok {
			fault("%s has %s, which was deleted", what, name)
		}
	}
}
