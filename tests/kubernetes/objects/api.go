package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

var (
	server   = flag.String("server", "https://127.0.0.1:6443", "address of the API server")
	ca       = flag.String("ca", "", "`file` with its certificate; none: any")
	cert     = flag.String("cert", "", "`file` with the certificate of a user with all permissions")
	key      = flag.String("key", "", "`file` with its key")
	resource = flag.String("resource", "/api/v1/namespaces/default/configmaps", "path of the objects")
	kind     = flag.String("kind", "ConfigMap", "their kind")
)

const (
	// How long the server may fail at one request.
	patience = 3 * time.Minute
	pause    = 50 * time.Millisecond
)

type api struct {
	client *http.Client
	mutex  sync.Mutex
	errors map[string]int
}

type metadata struct {
	Name            string `json:"name,omitempty"`
	ResourceVersion string `json:"resourceVersion,omitempty"`
	Continue        string `json:"continue,omitempty"`
}

type object struct {
	APIVersion string            `json:"apiVersion,omitempty"`
	Kind       string            `json:"kind,omitempty"`
	Metadata   metadata          `json:"metadata,omitzero"`
	Data       map[string]string `json:"data,omitempty"`
	// Of an error.
	Message string `json:"message,omitempty"`
	Code    int    `json:"code,omitempty"`
}

func (o object) version() int64 {
	version, err := strconv.ParseInt(o.Data["version"], 10, 64)
	if err != nil {
		fault("%s has no version: %v", o.Metadata.Name, o.Data)
	}
	return version
}

func (o object) revision() uint64 {
	revision, err := strconv.ParseUint(o.Metadata.ResourceVersion, 10, 64)
	if err != nil {
		fault("%s has the resource version %q", o.Metadata.Name, o.Metadata.ResourceVersion)
	}
	return revision
}

func newAPI() *api {
	trust := &tls.Config{InsecureSkipVerify: *ca == ""}
	if *ca != "" {
		text, err := os.ReadFile(*ca)
		if err != nil {
			log.Fatal(err)
		}
		trust.RootCAs = x509.NewCertPool()
		trust.RootCAs.AppendCertsFromPEM(text)
	}
	user, err := tls.LoadX509KeyPair(*cert, *key)
	if err != nil {
		log.Fatal(err)
	}
	trust.Certificates = []tls.Certificate{user}
	transport := &http.Transport{TLSClientConfig: trust, MaxIdleConnsPerHost: *clients + 8}
	return &api{client: &http.Client{Transport: transport}, errors: map[string]int{}}
}

func (a *api) request(method, path string, query url.Values, body any) (*http.Response, error) {
	text, err := json.Marshal(body)
	if err != nil {
		log.Fatal(err)
	}
	request, err := http.NewRequest(method, *server+path+"?"+query.Encode(), bytes.NewReader(text))
	if err != nil {
		log.Fatal(err)
	}
	request.Header.Set("Content-Type", map[bool]string{true: "application/merge-patch+json", false: "application/json"}[method == "PATCH"])
	return a.client.Do(request)
}

// call retries until the server gives a definite response, and returns its status. A server error may hide a success.
func (a *api) call(method, path string, query url.Values, body, answer any) int {
	for began := time.Now(); ; time.Sleep(pause) {
		status, why := a.try(method, path, query, body, answer)
		if why == "" {
			return status
		}
		a.note(why)
		if time.Since(began) > patience {
			log.Fatalf("%s %s: %s, for %s", method, path, why, patience)
		}
	}
}

// note counts an error of the server's, for the report.
func (a *api) note(why string) {
	// Ports, times and revisions differ.
	why = number.ReplaceAllString(connection.ReplaceAllString(why, ""), "N")
	a.mutex.Lock()
	defer a.mutex.Unlock()
	a.errors[why]++
}

var (
	connection = regexp.MustCompile(`read tcp \S+: `)
	number     = regexp.MustCompile(`\b\d{4,}\b`)
)

func (a *api) try(method, path string, query url.Values, body, answer any) (status int, why string) {
	response, err := a.request(method, path, query, body)
	if err != nil {
		return 0, err.Error()
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return 0, err.Error()
	}
	if response.StatusCode >= 500 || response.StatusCode == http.StatusTooManyRequests {
		var said object
		json.Unmarshal(text, &said)
		return 0, fmt.Sprintf("%s %d: %s", method, response.StatusCode, said.Message)
	}
	if answer != nil && response.StatusCode < 300 {
		if err := json.Unmarshal(text, answer); err != nil {
			return 0, err.Error()
		}
	}
	return response.StatusCode, ""
}

func newObject(name string, version int64) object {
	group := strings.TrimPrefix(strings.TrimPrefix((*resource)[:strings.Index(*resource, "/namespaces/")], "/apis/"), "/api/")
	data := map[string]string{"version": strconv.FormatInt(version, 10)}
	if *size > 0 {
		data["more"] = strings.Repeat("x", *size)
	}
	return object{APIVersion: group, Kind: *kind, Metadata: metadata{Name: name}, Data: data}
}

func (a *api) create(name string, version int64) {
	status := a.call("POST", *resource, nil, newObject(name, version), nil)
	// A conflict can only be with an earlier attempt.
	if status != http.StatusCreated && status != http.StatusConflict {
		fault("%s wasn't created: %d", name, status)
	}
}

func (a *api) change(name string, version int64) {
	patch := object{Data: newObject(name, version).Data}
	if status := a.call("PATCH", path.Join(*resource, name), nil, patch, nil); status != http.StatusOK {
		fault("%s wasn't changed: %d", name, status)
	}
}

func (a *api) delete(name string) {
	status := a.call("DELETE", path.Join(*resource, name), nil, nil, nil)
	if status != http.StatusOK && status != http.StatusNotFound {
		fault("%s wasn't deleted: %d", name, status)
	}
}

// list returns all objects, and the revision of the list. If limit isn't 0, it asks for pages of that length.
func (a *api) list(limit int, eachPage func()) (all []object, revision uint64) {
	query := url.Values{}
	if limit > 0 {
		query.Set("limit", strconv.Itoa(limit))
	}
	for {
		var answer struct {
			Metadata metadata
			Items    []object
		}
		if status := a.call("GET", *resource, query, nil, &answer); status == http.StatusGone {
			// The snapshot was compacted before its last page.
			all = nil
			query.Del("continue")
			continue
		} else if status != http.StatusOK {
			log.Fatalf("the list ended with status %d", status)
		}
		eachPage()
		all = append(all, answer.Items...)
		if answer.Metadata.Continue == "" {
			return all, object{Metadata: answer.Metadata}.revision()
		}
		query.Set("continue", answer.Metadata.Continue)
	}
}

func versionsOf(objects []object) map[string]int64 {
	versions := map[string]int64{}
	for _, object := range objects {
		if _, twice := versions[object.Metadata.Name]; twice {
			fault("a list has %s twice", object.Metadata.Name)
		}
		versions[object.Metadata.Name] = object.version()
	}
	return versions
}

// report prints how often the server had errors, which every client must expect while nodes are killed.
func (a *api) report() {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	var lines []string
	for why, times := range a.errors {
		lines = append(lines, fmt.Sprintf("%d times: %s", times, why))
	}
	slices.Sort(lines)
	if len(lines) > 0 {
		fmt.Println("tried again after these errors:")
	}
	for _, line := range lines {
		fmt.Println(line)
	}
}
