package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The initial interval between progress requests, which then grows. etcd ignores them while events are in flight.
const askAgain = 20 * time.Millisecond

// One stream with several watches, and the events that each has received.
type stream struct {
	pb.Watch_WatchClient
	name string
	sync.Mutex
	told map[int64][]string
	// The newest revision up to which all was sent.
	progress int64
	created  int
	err      error
	// Cancelled by a compaction. etcd ignores progress requests until the client has cancelled them too.
	lost map[int64]bool
}

type watches struct {
	streams [2]*stream
	count   int
	events  int
}

func watchBoth(servers [2]*server) *watches {
	w := &watches{}
	for at, server := range servers {
		name := []string{"etcd", "module"}[at]
		client, err := pb.NewWatchClient(server.nodes[0]).Watch(context.Background())
		if err != nil {
			panic(err)
		}
		w.streams[at] = &stream{Watch_WatchClient: client, name: name, told: map[int64][]string{}, lost: map[int64]bool{}}
		go w.streams[at].receive()
	}
	return w
}

func (s *stream) receive() {
	for {
		response, err := s.Recv()
		s.Lock()
		if err != nil {
			s.err = err
			s.Unlock()
			return
		}
		id := response.WatchId
		switch {
		case response.Created:
			s.created++
			delete(s.lost, id)
			s.told[id] = append(s.told[id], fmt.Sprint("created ", response.Canceled, response.CancelReason))
		case response.Canceled && s.lost[id]:
			delete(s.lost, id)
		case response.Canceled:
			if response.CompactRevision != 0 {
				s.lost[id] = true
			}
			s.told[id] = append(s.told[id], fmt.Sprint("canceled ", response.CompactRevision, response.CancelReason))
		case len(response.Events) == 0 && id == -1:
			s.progress = max(s.progress, response.Header.Revision)
		}
		for _, event := range response.Events {
			s.told[id] = append(s.told[id], normalized(event.String()))
		}
		s.Unlock()
	}
}

func (s *stream) until(what string, holds func() bool, again func()) {
	begun := time.Now()
	for pause := askAgain; ; pause = min(2*pause, time.Second) {
		s.Lock()
		done, err := holds(), s.err
		s.Unlock()
		if done {
			return
		}
		if err != nil || time.Since(begun) > patience {
			panic(fmt.Sprint("a watch stream of ", s.name, ": no ", what, ", error: ", err))
		}
		again()
		time.Sleep(pause)
	}
}

func (s *stream) ask() {
	s.Lock()
	lost := slices.Collect(maps.Keys(s.lost))
	s.Unlock()
	for _, id := range lost {
		s.Send(cancel(id))
	}
	s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

func cancel(id int64) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}}
}

func (w *watches) send(request *pb.WatchRequest) {
	for _, stream := range w.streams {
		if err := stream.Send(request); err != nil {
			panic(err)
		}
	}
}

// Creates or cancels a watch. The first one stays, because etcd sends nothing on a stream without watches.
func (w *watches) change(g *generator) {
	if w.count > 1 && g.chance(30) {
		w.send(cancel(int64(1 + g.Intn(w.count-1))))
		return
	}
	create := &pb.WatchCreateRequest{PrevKv: g.chance(50), Fragment: g.chance(50)}
	create.Key, create.RangeEnd = g.keys()
	if w.count > 0 && g.chance(60) {
		create.StartRevision = min(g.someRevision(), g.revision)
	}
	if g.chance(30) {
		create.Filters = []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_FilterType(g.Intn(2))}
	}
	if g.chance(10) {
		create.WatchId = int64(g.Intn(10))
	}
	if w.count == 0 {
		// Others may be rejected, for example one with an empty range.
		create = &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}}
	}
	w.count++
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	for _, stream := range w.streams {
		stream.until("answer to a new watch", func() bool { return stream.created == w.count }, func() {})
		// It must have caught up before the next compaction, or etcd ends it.
		stream.Lock()
		stream.progress = 0
		stream.Unlock()
		stream.until("progress", func() bool { return stream.progress > 0 }, stream.ask)
	}
}

// Waits until both report that they have sent all events, and then compares the events.
func (w *watches) compare(g *generator) (differences int) {
	if w.count == 0 {
		return 0
	}
	for _, stream := range w.streams {
		stream.until("progress", func() bool { return stream.progress >= g.revision }, stream.ask)
	}
	a, b := w.streams[0], w.streams[1]
	a.Lock()
	b.Lock()
	defer a.Unlock()
	defer b.Unlock()
	for id, told := range a.told {
		other := b.told[id]
		w.events += len(told)
		if fmt.Sprint(told) != fmt.Sprint(other) {
			differences++
			at := 0
			for at < len(told) && at < len(other) && told[at] == other[at] {
				at++
			}
			fmt.Printf("--- watch %d, from its message %d on\n  etcd   %q\n  module %q\n", id, at, rest(told, at), rest(other, at))
		}
	}
	a.told, b.told = map[int64][]string{}, map[int64][]string{}
	return differences
}

func rest(told []string, at int) []string { return told[at:min(len(told), at+3)] }
