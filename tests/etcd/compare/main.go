// Starts an etcd, sends the same requests to it and to the module, and compares the responses.
//
//	compare random [-requests N] [-seed N] [-watches=false] ADDRESS,ADDRESS...    random ones, by gRPC, to the module's nodes in turn
//	compare commands -etcdctl FILE ADDRESS                       every command of etcdctl, by what it prints
//	compare follow ADDRESS,ADDRESS...                            etcd's client, while nodes of the module end; without etcd
//
// The module's cluster must be new.
package main

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"time"
)

func main() {
	if len(os.Args) < 2 {
		fmt.Fprintln(os.Stderr, "compare random|commands|follow ...")
		os.Exit(2)
	}
	flags := flag.NewFlagSet(os.Args[1], flag.ExitOnError)
	requests := flags.Int("requests", 5_000, "how many")
	seed := flags.Int64("seed", time.Now().UnixNano()%1_000_000, "the same seed makes the same requests")
	watching := flags.Bool("watches", true, "compare watches, too")
	etcdctl := flags.String("etcdctl", "etcdctl", "its file")
	flags.Parse(os.Args[2:])
	nodes := strings.Split(flags.Arg(0), ",")
	if os.Args[1] == "follow" {
		os.Exit(follow(nodes, *requests))
	}
	etcd, end := start()
	defer end()
	differences := 0
	if os.Args[1] == "random" {
		fmt.Println("seed", *seed)
		differences = random(etcd, nodes, *requests, *seed, *watching)
	} else {
		differences = commands([2]string{etcd, nodes[0]}, *etcdctl)
	}
	if differences > 0 {
		end()
		fmt.Println(differences, "differences")
		os.Exit(1)
	}
}
