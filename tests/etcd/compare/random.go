package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math/rand"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

const (
	patience       = 30 * time.Second
	differencesMax = 10
	// The percentage of requests, at the end of the run, that are sent with authentication enabled.
	withUsers = 30
)

type step struct {
	method  string
	request proto.Message
	user    string
}

type server struct {
	// One for each node, used round robin.
	nodes []*grpc.ClientConn
	next  int
	// Of users, by their names.
	tokens map[string]string
}

func connect(addresses ...string) *server {
	s := &server{tokens: map[string]string{}}
	for _, address := range addresses {
		connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			panic(err)
		}
		s.nodes = append(s.nodes, connection)
	}
	return s
}

// The response, or the error as text.
func (s *server) ask(step step) (proto.Message, string) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if token := s.tokens[step.user]; token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	reply := newReply(step.method)
	s.next++
	if err := s.nodes[s.next%len(s.nodes)].Invoke(ctx, step.method, step.request, reply); err != nil {
		return nil, fmt.Sprint(status.Code(err), ": ", status.Convert(err).Message())
	}
	if granted, ok := reply.(*pb.AuthenticateResponse); ok {
		s.tokens[step.request.(*pb.AuthenticateRequest).Name] = granted.Token
		granted.Token = ""
	}
	return reply, ""
}

func newReply(method string) proto.Message {
	name := protoreflect.FullName(strings.ReplaceAll(method[1:], "/", "."))
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		panic(err)
	}
	kind, err := protoregistry.GlobalTypes.FindMessageByName(found.(protoreflect.MethodDescriptor).Output().FullName())
	if err != nil {
		panic(err)
	}
	return kind.New().Interface()
}

// Removes what differs between any two clusters, and sorts what has no defined order.
func clean(message proto.Message) string {
	switch m := message.(type) {
	case *pb.LeaseTimeToLiveResponse:
		m.TTL = min(m.TTL, 0)
		slices.SortFunc(m.Keys, bytes.Compare)
	case *pb.AuthRoleGetResponse:
		// They are sorted by key; the order of those with the same key is unspecified.
		slices.SortFunc(m.Perm, func(a, b *authpb.Permission) int {
			return cmp.Or(bytes.Compare(a.Key, b.Key), bytes.Compare(a.RangeEnd, b.RangeEnd))
		})
	case *pb.LeaseLeasesResponse:
		slices.SortFunc(m.Leases, func(a, b *pb.LeaseStatus) int { return int(a.ID - b.ID) })
	}
	withoutIds(message.ProtoReflect())
	return prototext.MarshalOptions{Multiline: false}.Format(message)
}

func withoutIds(message protoreflect.Message) {
	if header, ok := message.Interface().(*pb.ResponseHeader); ok {
		header.ClusterId, header.MemberId, header.RaftTerm = 0, 0, 0
		return
	}
	message.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		switch {
		case field.Message() == nil:
		case field.IsList():
			for at := range value.List().Len() {
				withoutIds(value.List().Get(at).Message())
			}
		default:
			withoutIds(value.Message())
		}
		return true
	})
}

// The order of equal values is unspecified, so two responses match if they have the same keys and both are sorted.
func sorted(request *pb.RangeRequest, reply proto.Message) {
	response, ok := reply.(*pb.RangeResponse)
	if !ok || request.SortTarget == pb.RangeRequest_KEY {
		return
	}
	rank := func(at int) string {
		kv := response.Kvs[at]
		number := map[pb.RangeRequest_SortTarget]int64{
			pb.RangeRequest_VERSION: kv.Version, pb.RangeRequest_CREATE: kv.CreateRevision, pb.RangeRequest_MOD: kv.ModRevision,
		}[request.SortTarget]
		if request.SortTarget == pb.RangeRequest_VALUE {
			return string(kv.Value)
		}
		return fmt.Sprintf("%020d", number)
	}
	for from := 0; from < len(response.Kvs); {
		to := from + 1
		for to < len(response.Kvs) && rank(to) == rank(from) {
			to++
		}
		slices.SortFunc(response.Kvs[from:to], func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
		from = to
	}
}

func random(etcd string, nodes []string, requests int, seed int64, watching bool) int {
	servers := [2]*server{connect(etcd), connect(nodes...)}
	g := &generator{Rand: rand.New(rand.NewSource(seed)), revision: 1}
	watches := watchBoth(servers)
	kinds, refused, differences := map[string]int{}, 0, 0
	var try func(int, step)
	try = func(number int, step step) {
		var answers, errors [2]string
		done := make(chan struct{})
		var replies [2]proto.Message
		go func() {
			replies[0], errors[0] = servers[0].ask(step)
			close(done)
		}()
		replies[1], errors[1] = servers[1].ask(step)
		<-done
		for at, reply := range replies {
			if reply == nil {
				answers[at] = errors[at]
				continue
			}
			if request, ok := step.request.(*pb.RangeRequest); ok {
				sorted(request, reply)
			}
			answers[at] = clean(reply)
		}
		if headed, ok := replies[0].(interface{ GetHeader() *pb.ResponseHeader }); ok && headed.GetHeader() != nil {
			g.revision = max(g.revision, headed.GetHeader().Revision)
		}
		kinds[step.method[strings.Index(step.method, "/")+1:]]++
		if errors[0] != "" {
			refused++
		}
		if normalized(answers[0]) != normalized(answers[1]) {
			differences++
			text := prototext.MarshalOptions{}.Format(step.request)
			fmt.Printf("--- %d %s %s {%s}\n  etcd   %s\n  module %s\n", number, step.user, step.method, text, answers[0], answers[1])
		}
		// The password was changed: to the same.
		if strings.HasPrefix(errors[0], "Unauthenticated") && step.user != "" {
			request := &pb.AuthenticateRequest{Name: step.user, Password: step.user}
			step.method, step.request, step.user = service+"Authenticate", request, ""
			try(number, step)
		}
	}
	for number := 0; number < requests && differences < differencesMax; number++ {
		if number == requests*(100-withUsers)/100 {
			differences += watches.compare(g)
			g.ordered = true
			for _, step := range prologue() {
				try(number, step)
			}
		}
		method, request := g.request()
		user := ""
		if number >= requests*(100-withUsers)/100 {
			user = g.one([]string{"root", "ann", "ann", "bob", ""})
			if g.chance(15) {
				method, request = g.authRequest()
				user = g.one([]string{"root", "root", "root", "ann"})
			}
		} else if number%200 == 0 {
			differences += watches.compare(g)
			if watching {
				watches.change(g)
			}
		}
		try(number, step{method, request, user})
	}
	fmt.Println(requests, "requests", kinds, "refused by etcd:", refused, "revision:", g.revision, "events:", watches.events)
	return differences
}

// prototext randomly puts one or two spaces between fields.
func normalized(text string) string { return strings.Join(strings.Fields(text), " ") }
