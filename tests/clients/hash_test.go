package clients

import (
	"encoding/binary"
	"hash/crc32"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// stored is one version in the history, as etcd hashes it.
type stored struct {
	main, sub int64
	event     *mvccpb.Event
}

// bytes returns the encoded record: its revision, then the protobuf KeyValue, which for a tombstone
// contains only the key. Fields are written one by one, since their order affects the hash.
func (s stored) bytes() []byte {
	out := binary.BigEndian.AppendUint64(nil, uint64(s.main))
	out = append(out, '_')
	out = binary.BigEndian.AppendUint64(out, uint64(s.sub))
	kv := s.event.Kv
	if s.event.Type == mvccpb.Event_DELETE {
		out = append(out, 't')
	}
	out = protowire.AppendTag(out, 1, protowire.BytesType)
	out = protowire.AppendBytes(out, kv.Key)
	if s.event.Type == mvccpb.Event_DELETE {
		return out
	}
	number := func(field protowire.Number, value int64) {
		if value != 0 {
			out = protowire.AppendTag(out, field, protowire.VarintType)
			out = protowire.AppendVarint(out, uint64(value))
		}
	}
	number(2, kv.CreateRevision)
	number(3, kv.ModRevision)
	number(4, kv.Version)
	if len(kv.Value) > 0 {
		out = protowire.AppendTag(out, 5, protowire.BytesType)
		out = protowire.AppendBytes(out, kv.Value)
	}
	number(6, kv.Lease)
	return out
}

// hashOf recomputes HashKV at a revision from the complete history. Up to the compacted revision,
// only the last put of a key counts, and only if there is no newer version.
func hashOf(events []*mvccpb.Event, revision, compacted int64) uint32 {
	var records []stored
	latest := map[string]int{}
	for _, event := range events {
		main, sub := event.Kv.ModRevision, int64(0)
		if main > revision {
			break
		}
		if n := len(records); n > 0 && records[n-1].main == main {
			sub = records[n-1].sub + 1
		}
		latest[string(event.Kv.Key)] = len(records)
		records = append(records, stored{main, sub, event})
	}
	table := crc32.MakeTable(crc32.Castagnoli)
	sum := crc32.Update(0, table, []byte("key"))
	for i, record := range records {
		lives := latest[string(record.event.Kv.Key)] == i && record.event.Type == mvccpb.Event_PUT
		if record.main > compacted || lives {
			sum = crc32.Update(sum, table, record.bytes())
		}
	}
	return sum
}

func TestHashKV(t *testing.T) {
	maintenance := pb.NewMaintenanceClient(conn)
	hash := func(t *testing.T, revision int64) *pb.HashKVResponse {
		t.Helper()
		return must(maintenance.HashKV(callContext(t), &pb.HashKVRequest{Revision: revision}))(t)
	}
	check := func(t *testing.T, revision int64) {
		t.Helper()
		got := hash(t, revision)
		if revision == 0 {
			revision = got.Header.Revision
		}
		equal(t, "hash revision", got.HashRevision, revision)
		equal(t, "hash", got.Hash, hashOf(history.until(t, revision), revision, got.CompactRevision))
	}
	at := keyPrefix(t)
	base := putFive(t, at)
	lease := grant(t, 600, 0).ID
	putLeased(t, at+"leased", "", lease)
	txn(t, &pb.TxnRequest{Success: []*pb.RequestOp{opPut(at+"z", "1"), opDelete(at+"b", ""), opPut(at+"y", "")}})
	remove(t, at+"z")
	put(t, at+"z", "again")
	for _, revision := range []int64{0, base + 12, base + 10, base + 9, base + 4, base} {
		check(t, revision)
	}
	// First the tombstone of z is at the compacted revision, then before it.
	for _, compact := range []int64{base + 11, base + 12} {
		must(kv.Compact(callContext(t), &pb.CompactionRequest{Revision: compact, Physical: true}))(t)
		put(t, at+"after", "1")
		check(t, 0)
		equal(t, "compact revision", hash(t, 0).CompactRevision, compact)
		check(t, compact+1)
	}
}

func TestHash(t *testing.T) {
	maintenance := pb.NewMaintenanceClient(conn)
	one := must(maintenance.Hash(callContext(t), &pb.HashRequest{}))(t)
	equal(t, "revision", one.Header.Revision, now(t))
}
