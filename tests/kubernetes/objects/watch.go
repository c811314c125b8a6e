package main

import (
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// A watch follows the objects as Kubernetes' controllers do: from a list on, and again from the last event, whenever it ends.
type watch struct {
	api      *api
	versions map[string]int64
	revision uint64
	events   int
	requests int
	// How often the watch's revision had been compacted, so that it had to list again.
	lists int
	ended chan struct{}
}

type event struct {
	Type   string
	Object object
}

func startWatch(api *api) *watch {
	w := &watch{api: api, ended: make(chan struct{})}
	w.list()
	go func() {
		defer close(w.ended)
		for !w.follow() {
		}
	}()
	return w
}

func (w *watch) list() {
	objects, revision := w.api.list(*page, func() {})
	if revision < w.revision {
		fault("a list is of revision %d, after an event of %d", revision, w.revision)
	}
	w.versions, w.revision = versionsOf(objects), revision
}

// follow takes the events of one request. It returns true after the last one of all.
func (w *watch) follow() bool {
	w.requests++
	query := url.Values{"watch": {"1"}, "allowWatchBookmarks": {"1"}, "resourceVersion": {strconv.FormatUint(w.revision, 10)}}
	response, err := w.api.request("GET", *resource, query, nil)
	if err != nil {
		w.api.note(err.Error())
		time.Sleep(pause)
		return false
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusGone {
		return w.startAgain()
	}
	if response.StatusCode != http.StatusOK {
		w.api.note(fmt.Sprintf("a watch was refused with %d", response.StatusCode))
		time.Sleep(pause)
		return false
	}
	for events := json.NewDecoder(response.Body); !w.hasLast(); {
		var next event
		if events.Decode(&next) != nil {
			return false
		}
		if next.Type == "ERROR" && next.Object.Code == http.StatusGone {
			return w.startAgain()
		}
		if next.Type == "ERROR" {
			w.api.note(fmt.Sprintf("a watch ended with %d: %s", next.Object.Code, next.Object.Message))
			return false
		}
		w.take(next)
	}
	return true
}

func (w *watch) startAgain() bool {
	w.lists++
	w.list()
	return w.hasLast()
}

func (w *watch) hasLast() bool {
	_, has := w.versions[last]
	return has
}

func (w *watch) take(next event) {
	name, revision := next.Object.Metadata.Name, next.Object.revision()
	if next.Type == "BOOKMARK" {
		w.revision = max(w.revision, revision)
		return
	}
	if revision <= w.revision {
		fault("%s of %s has revision %d, after %d", next.Type, name, revision, w.revision)
	}
	w.revision = revision
	w.events++
	before, known := w.versions[name]
	version := next.Object.version()
	switch {
	case next.Type == "ADDED" && !known && version == 0, next.Type == "MODIFIED" && known && version == before+1:
		w.versions[name] = version
	case next.Type == "DELETED" && known && version == before:
		delete(w.versions, name)
	default:
		fault("%s of %s has version %d, after %d (known: %t)", next.Type, name, version, before, known)
	}
}

// untilLast waits for the last event.
func (w *watch) untilLast() {
	select {
	case <-w.ended:
	case <-time.After(patience):
		log.Fatalf("a watch hasn't seen the last object, %s after it was created", patience)
	}
}
