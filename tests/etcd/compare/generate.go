package main

import (
	"bytes"
	"math/rand"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// Generates requests that often conflict: few keys, few leases, and revisions near the current one.
type generator struct {
	*rand.Rand
	revision int64
	// No range ends before it starts. In etcd, the permission to read such a range depends on the shape of a tree.
	ordered bool
}

func (g *generator) chance(percent int) bool { return g.Intn(100) < percent }

func (g *generator) key() []byte {
	key := make([]byte, 1+g.Intn(2))
	letter := byte('a' + g.Intn(4))
	for at := range key {
		key[at] = letter
	}
	return append(key, []string{"", "\x00", "/x", "\xff"}[g.Intn(4)]...)
}

// A key alone, or a range of any of etcd's kinds.
func (g *generator) keys() (key, end []byte) {
	key = g.key()
	switch g.Intn(5) {
	case 0:
		return key, nil
	case 1:
		return key, []byte{0}
	case 2:
		return []byte{0}, []byte{0}
	case 3:
		end = append([]byte{}, key...)
		end[len(end)-1]++ // from the last byte to the first
	default:
		end = g.key()
	}
	if g.ordered && bytes.Compare(end, key) <= 0 {
		return key, nil
	}
	return key, end
}

func (g *generator) someRevision() int64 {
	return max(1, g.revision+int64(g.Intn(63))-60)
}

func (g *generator) value() []byte { return []byte(strconv.Itoa(g.Intn(100))) }

func (g *generator) rangeRequest() *pb.RangeRequest {
	r := &pb.RangeRequest{}
	r.Key, r.RangeEnd = g.keys()
	if g.chance(40) {
		r.Limit = int64(g.Intn(5))
	}
	if g.chance(40) {
		r.Revision = g.someRevision()
	}
	if g.chance(30) {
		r.SortOrder = pb.RangeRequest_SortOrder(g.Intn(3))
		// With other sort targets, the order of equal values is unspecified.
		if g.chance(10) && r.Limit == 0 {
			r.SortTarget = pb.RangeRequest_SortTarget(g.Intn(5))
		}
	}
	r.KeysOnly, r.CountOnly, r.Serializable = g.chance(10), g.chance(10), g.chance(10)
	for _, bound := range []*int64{&r.MinModRevision, &r.MaxModRevision, &r.MinCreateRevision, &r.MaxCreateRevision} {
		if g.chance(5) {
			*bound = g.someRevision()
		}
	}
	return r
}

func (g *generator) put() *pb.PutRequest {
	r := &pb.PutRequest{Key: g.key(), PrevKv: g.chance(10), IgnoreValue: g.chance(10), IgnoreLease: g.chance(10)}
	if g.chance(3) {
		r.Key = nil
	}
	if g.chance(90) && !(r.IgnoreValue && g.chance(80)) {
		r.Value = g.value()
	}
	if g.chance(30) && !(r.IgnoreLease && g.chance(80)) {
		r.Lease = int64(g.Intn(5))
	}
	return r
}

func (g *generator) delete() *pb.DeleteRangeRequest {
	r := &pb.DeleteRangeRequest{Key: g.key(), PrevKv: g.chance(30)}
	if g.chance(30) {
		r.Key, r.RangeEnd = g.keys()
	}
	return r
}

func (g *generator) compare() *pb.Compare {
	c := &pb.Compare{
		Result: pb.Compare_CompareResult(g.Intn(4)),
		Target: pb.Compare_CompareTarget(g.Intn(5)),
		Key:    g.key(),
	}
	if g.chance(20) {
		c.Key, c.RangeEnd = g.keys()
	}
	if g.chance(10) {
		return c
	}
	switch c.Target {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: int64(g.Intn(4))}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.someRevision()}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.someRevision()}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.value()}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: int64(g.Intn(5))}
	}
	return c
}

// `open`: deletions without an end are allowed. etcd doesn't see them when it looks for keys that are written twice, and ends with a panic
// if a put behind one builds on the key that was there. So such puts are left out there.
func (g *generator) op(depth int, open bool) *pb.RequestOp {
	kinds := 3
	if depth > 0 {
		kinds = 4
	}
	switch g.Intn(kinds) {
	case 0:
		r := g.rangeRequest()
		r.SortTarget = pb.RangeRequest_KEY
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
	case 1:
		put := g.put()
		if open {
			put.IgnoreValue, put.IgnoreLease = false, false
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	case 2:
		r := g.delete()
		if !open && len(r.RangeEnd) == 1 && r.RangeEnd[0] == 0 {
			r.RangeEnd = nil
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: g.txn(depth-1, open)}}
}

func (g *generator) txn(depth int, open bool) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for range g.Intn(3) {
		r.Compare = append(r.Compare, g.compare())
	}
	for range g.Intn(4) {
		r.Success = append(r.Success, g.op(depth, open))
	}
	for range g.Intn(4) {
		r.Failure = append(r.Failure, g.op(depth, open))
	}
	if g.chance(1) {
		for range 129 - len(r.Success) {
			r.Success = append(r.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: g.key()}}})
		}
	}
	return r
}

func (g *generator) lease() int64 { return int64(1 + g.Intn(4)) }

// A request, and the method that it is for.
func (g *generator) request() (string, proto.Message) {
	switch at := g.Intn(100); {
	case at < 35:
		return "/etcdserverpb.KV/Put", g.put()
	case at < 45:
		return "/etcdserverpb.KV/DeleteRange", g.delete()
	case at < 70:
		return "/etcdserverpb.KV/Txn", g.txn(2, g.chance(50))
	case at < 92:
		return "/etcdserverpb.KV/Range", g.rangeRequest()
	case at < 93:
		return "/etcdserverpb.KV/Compact", &pb.CompactionRequest{Revision: g.someRevision(), Physical: g.chance(50)}
	case at < 95:
		return "/etcdserverpb.Lease/LeaseGrant", &pb.LeaseGrantRequest{ID: g.lease(), TTL: 5_000}
	case at < 96:
		return "/etcdserverpb.Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: g.lease()}
	case at < 98:
		return "/etcdserverpb.Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.chance(70)}
	}
	return "/etcdserverpb.Lease/LeaseLeases", &pb.LeaseLeasesRequest{}
}
