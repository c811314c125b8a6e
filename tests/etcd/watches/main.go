// Watches checks watch streams against a model, on a seeded random history. It works against etcd too.
//
// Each stream creates and cancels hundreds of watches and requests progress, while keys are written. Further
// streams all send the same few messages, each at its own pace, so they keep joining and leaving shared subscriptions.
// The invariants:
//   - A watch gets exactly the events of its keys from its start revision on, in order, and none after it was canceled.
//   - A progress notification comes after all events up to its revision, and before all later ones.
//   - An ID is assigned once, and a duplicate is rejected.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	keyCount = 60
	// Per endpoint.
	equalStreams = 6
	equalSteps   = 15
)

type event struct {
	revision int64
	key      string
}

type watch struct {
	from, to string
	start    int64
	events   []event
	// The revision of each progress notification, and how many events preceded it.
	progress [][2]int64
	canceled bool
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func key(number int) string { return fmt.Sprintf("watched/%03d", number) }

type stream struct {
	client  pb.Watch_WatchClient
	watches map[int64]*watch
	// The responses. A goroutine reads them, so that waiting can time out.
	responses chan *pb.WatchResponse
}

func (s *stream) send(request *pb.WatchRequest) { must(0, s.client.Send(request)) }

// until records responses up to one that is wanted. It returns nil if none has come in time.
func (s *stream) until(within time.Duration, isWanted func(*pb.WatchResponse) bool) *pb.WatchResponse {
	for timeout := time.After(within); ; {
		select {
		case <-timeout:
			return nil
		case response := <-s.responses:
			s.record(response)
			if isWanted(response) {
				return response
			}
		}
	}
}

func (s *stream) record(response *pb.WatchResponse) {
	own := s.watches[response.WatchId]
	switch {
	case response.Created:
	case response.WatchId == -1:
		for _, each := range s.watches {
			if !each.canceled {
				each.progress = append(each.progress, [2]int64{response.Header.Revision, int64(len(each.events))})
			}
		}
	case own == nil || own.canceled:
		log.Fatalf("a response for no watch: %v", response)
	default:
		own.canceled = response.Canceled
		for _, each := range response.Events {
			own.events = append(own.events, event{each.Kv.ModRevision, string(each.Kv.Key)})
		}
	}
}

func (s *stream) create(rng *rand.Rand, first int64) {
	from := rng.Intn(keyCount)
	own := &watch{from: key(from), to: key(from) + "\x00"}
	request := &pb.WatchCreateRequest{Key: []byte(own.from)}
	if rng.Intn(4) == 0 {
		own.to = key(from + 1 + rng.Intn(5))
		request.RangeEnd = []byte(own.to)
	}
	if rng.Intn(4) == 0 {
		request.StartRevision = first
	}
	if rng.Intn(3) == 0 {
		request.WatchId = 1 + rng.Int63n(300)
	}
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}})
	response := s.until(time.Hour, func(response *pb.WatchResponse) bool { return response.Created })
	isLive := func(id int64) bool { return s.watches[id] != nil && !s.watches[id].canceled }
	if response.Canceled != (request.WatchId != 0 && isLive(request.WatchId)) || !response.Canceled && isLive(response.WatchId) {
		log.Fatalf("%v got %v", request, response)
	}
	if own.start = request.StartRevision; own.start == 0 {
		own.start = response.Header.Revision + 1
	}
	if !response.Canceled {
		if earlier := s.watches[response.WatchId]; earlier != nil {
			s.watches[-2-int64(len(s.watches))] = earlier
		}
		s.watches[response.WatchId] = own
	}
}

func (s *stream) requestProgress() {
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

func (s *stream) act(rng *rand.Rand, first int64) {
	switch id := rng.Int63n(300); {
	case rng.Intn(12) == 0:
		s.requestProgress()
	case rng.Intn(3) == 0 && s.watches[id] != nil && !s.watches[id].canceled:
		s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
		s.until(time.Hour, func(response *pb.WatchResponse) bool { return response.Canceled && response.WatchId == id })
	default:
		s.create(rng, first)
	}
}

func (w *watch) expected(history []event, upTo int64) (events []event) {
	for _, each := range history {
		if each.revision >= w.start && each.revision <= upTo && w.from <= each.key && each.key < w.to {
			events = append(events, each)
		}
	}
	return events
}

// check waits for all events without a progress request, which would wake every watch.
func (s *stream) check(history []event) (notifications int) {
	last := history[len(history)-1].revision
	for id, own := range s.watches {
		expected := own.expected(history, last)
		if !own.canceled && len(own.events) < len(expected) {
			s.until(2*time.Minute, func(*pb.WatchResponse) bool { return len(own.events) >= len(expected) })
		}
		if own.canceled {
			expected = expected[:min(len(expected), len(own.events))]
		}
		if !slices.Equal(own.events, expected) {
			log.Fatalf("watch %d of [%s, %s) from %d got %v instead of %v", id, own.from, own.to, own.start, own.events, expected)
		}
		for _, progress := range own.progress {
			if count := len(own.expected(history, progress[0])); int64(count) != progress[1] {
				log.Fatalf("watch %d had %d of %d events at the progress notification for %d", id, progress[1], count, progress[0])
			}
		}
		notifications += len(own.progress)
	}
	return notifications
}

// write changes one to three keys in a transaction.
func write(kv pb.KVClient, rng *rand.Rand) (events []event) {
	request, keys := &pb.TxnRequest{}, rng.Perm(keyCount)[:1+rng.Intn(3)]
	for _, number := range keys {
		op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key(number))}}}
		if rng.Intn(4) == 0 {
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key(number))}}
		}
		request.Success = append(request.Success, op)
	}
	response := must(kv.Txn(context.Background(), request))
	for at, result := range response.Responses {
		if deleted := result.GetResponseDeleteRange(); deleted == nil || deleted.Deleted > 0 {
			events = append(events, event{response.Header.Revision, key(keys[at])})
		}
	}
	return events
}

func main() {
	endpoints := flag.String("endpoints", "", "addresses, separated by commas; each gets one busy stream")
	seed := flag.Int64("seed", 1, "")
	steps := flag.Int("steps", 300, "messages per stream")
	flag.Parse()
	var streams []*stream
	var kv pb.KVClient
	for _, endpoint := range strings.Split(*endpoints, ",") {
		connection := must(grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials())))
		for range 1 + equalStreams {
			own := &stream{must(pb.NewWatchClient(connection).Watch(context.Background())), map[int64]*watch{}, make(chan *pb.WatchResponse, 1<<16)}
			go func() {
				for {
					own.responses <- must(own.client.Recv())
				}
			}()
			streams = append(streams, own)
		}
		kv = pb.NewKVClient(connection)
	}
	first := must(kv.DeleteRange(context.Background(), &pb.DeleteRangeRequest{Key: []byte(key(0)), RangeEnd: []byte(key(999))})).Header.Revision + 1
	rng := rand.New(rand.NewSource(*seed))
	var history []event
	var acting sync.WaitGroup
	equalSeed := rng.Int63()
	for number, own := range streams {
		rng := rand.New(rand.NewSource(rng.Int63()))
		acting.Go(func() {
			if number%(1+equalStreams) == 0 {
				for range *steps {
					own.act(rng, first)
				}
				return
			}
			messages := rand.New(rand.NewSource(equalSeed))
			for range equalSteps {
				own.act(messages, first)
				own.until(time.Duration(rng.Intn(200))*time.Millisecond, func(*pb.WatchResponse) bool { return false })
			}
		})
	}
	done := make(chan struct{})
	go func() { acting.Wait(); close(done) }()
	for left := 50; left > 0; {
		history = append(history, write(kv, rng)...)
		select {
		case <-done:
			left--
		default:
		}
	}
	notifications := 0
	for _, own := range streams {
		notifications += own.check(history)
	}
	if notifications == 0 {
		log.Fatal("no progress notification has come")
	}
	fmt.Printf("%d events and %d progress notifications were checked\n", len(history), notifications)
}
