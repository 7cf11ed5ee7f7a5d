package interop

// Damage to the pages of a database that are in use, and reads whose whole answers are checked.

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// treeNode is a page of the B+tree with its overflow.
type treeNode struct {
	offset, used int
	// A leaf of old revisions. Any other node may be replaced by a commit that is under way.
	isLasting bool
}

// treeNodes walks the newest root. bbolt cannot open the file of a running member.
func treeNodes(file []byte) (nodes []treeNode, pageSize int) {
	u32 := func(at int) int { return int(binary.LittleEndian.Uint32(file[at:])) }
	const header, element, rootField, txidField = 16, 16, 32, 64
	pageSize = u32(24)
	var walk func(page int, bucket string, isLast bool)
	walk = func(page int, bucket string, isLast bool) {
		offset := page * pageSize
		isLeaf, count, end := file[offset+8] == 2, u32(offset+8)>>16, offset+header
		for n := range count {
			at := offset + header + n*element
			if !isLeaf {
				end = at + u32(at) + u32(at+4)
				walk(u32(at+8), bucket, isLast && n >= count-2)
				continue
			}
			key := at + u32(at+4)
			value := key + u32(at+8)
			if end = value + u32(at+12); u32(at) == 1 && u32(value) != 0 {
				walk(u32(value), string(file[key:value]), true)
			}
		}
		nodes = append(nodes, treeNode{offset, end - offset, isLeaf && bucket == "key" && !isLast})
	}
	meta := 0
	if u32(pageSize+txidField) > u32(txidField) {
		meta = pageSize
	}
	walk(u32(meta+rootField), "", true)
	return nodes, pageSize
}

// pageFault gives the bytes that replace those at and around an offset. `other` is another page in use.
type pageFault func(t testing.TB, file []byte, at int, other []byte) (offset int, with []byte)

func flippedBit(t testing.TB, file []byte, at int, _ []byte) (int, []byte) {
	return at, []byte{file[at] ^ 1<<randomN(t, "damage", 8)}
}

func zeroedSector(_ testing.TB, _ []byte, at int, _ []byte) (int, []byte) {
	return at - at%512, make([]byte, 512)
}

func misplacedPage(_ testing.TB, _ []byte, at int, other []byte) (int, []byte) {
	return at - at%len(other), other
}

// damagePages changes used bytes in n different nodes, of which at least one lasts.
func damagePages(t testing.TB, s *Server, fault pageFault, n int) {
	t.Helper()
	file := ok[[]byte](t)(os.ReadFile(databaseOf(s)))
	nodes, pageSize := treeNodes(file)
	if len(nodes) < 2*n || !slices.ContainsFunc(nodes, func(n treeNode) bool { return n.isLasting }) {
		t.Fatalf("the database has only %d nodes", len(nodes))
	}
	for hit := map[treeNode]bool{}; len(hit) < n; {
		node, other := nodes[randomN(t, "damage", len(nodes))], nodes[randomN(t, "damage", len(nodes))]
		at := node.offset + randomN(t, "damage", node.used)
		offset, with := fault(t, file, at, file[other.offset:][:pageSize])
		if with[at-offset] != file[at] && !hit[node] && (node.isLasting || len(hit) > 0) {
			t.Logf("%d bytes at %d of the node at page %d", len(with), offset-node.offset, node.offset/pageSize)
			damage(t, databaseOf(s), int64(offset), with)
			hit[node] = true
		}
	}
}

// alterWithBbolt replaces a text in the values of a stopped member. As in data from etcd, no checksum shows that.
func alterWithBbolt(t testing.TB, s *Server, text, with string) {
	t.Helper()
	db := ok[*bbolt.DB](t)(bbolt.Open(databaseOf(s), 0o600, &bbolt.Options{NoFreelistSync: true}))
	defer db.Close()
	fine(t, db.Update(func(tx *bbolt.Tx) error {
		rows := tx.Bucket([]byte("key")).Cursor()
		for revision, row := rows.Last(); revision != nil; revision, row = rows.Prev() {
			if bytes.Contains(row, []byte(text)) {
				return rows.Bucket().Put(revision, bytes.Replace(row, []byte(text), []byte(with), 1))
			}
		}
		return fmt.Errorf("no value has %q", text)
	}))
}

// audited is an answer: all keys at the revision `to`, or the events from `from` to `to`.
type audited struct {
	what     string
	from, to int64
	sum      uint32
}

func sumOf(kv *mvccpb.KeyValue) uint32 {
	return crc32.ChecksumIEEE(fmt.Appendf(nil, "%s=%s %d %d %d %d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease))
}

// audit makes one read of a random kind that touches many pages. It may fail, and `end` checks it if it does not.
func (l *traffic) audit(ctx context.Context, t testing.TB, client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	l.mu.Lock()
	highest := max(l.highest, 2)
	l.mu.Unlock()
	kind := []string{"linearizable", "serializable", "past", "watch"}[randomN(t, "audit", 4)]
	a, past := audited{what: fmt.Sprint(kind, " at ", client.Endpoints())}, 2+randomN(t, "audit", highest-1)
	if kind == "watch" {
		for _, e := range (<-client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(past))).Events {
			a.from, a.to, a.sum = past, e.Kv.ModRevision, a.sum+sumOf(e.Kv)
		}
	} else {
		options := map[string][]clientv3.OpOption{"serializable": {clientv3.WithSerializable()}, "past": {clientv3.WithRev(past)}}
		r, err := client.Get(ctx, "", append(options[kind], clientv3.WithPrefix())...)
		if err != nil {
			return
		}
		// A stale linearizable read is compared with the revision that it should have had.
		a.to = map[string]int64{"linearizable": max(highest, r.Header.Revision), "serializable": r.Header.Revision, "past": past}[kind]
		for _, kv := range r.Kvs {
			a.sum += sumOf(kv)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if a.to != 0 {
		l.audits = append(l.audits, a)
	}
}

// startAudits reads from each member until the traffic ends.
func (l *traffic) startAudits(t testing.TB, c *cluster) {
	ctx, cancel := context.WithCancel(t.Context())
	stop := l.stop
	l.stop = func() { cancel(); stop() }
	for _, s := range c.members {
		client := c.clientOf(t, s.own())
		l.busy.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(5 * l.pace) {
				l.audit(ctx, t, client)
			}
		})
	}
}

// checkAudits compares the answers with the events of a watcher, which were compared with the acknowledged writes.
func (l *traffic) checkAudits(t testing.TB, o *observer) {
	t.Helper()
	// By revision: the sum of the keys, and that of all events so far.
	keys, events, live := []uint32{0, 0}, []uint32{0, 0}, map[string]*mvccpb.KeyValue{}
	for n, event := range o.events {
		key, value, _ := strings.Cut(event, "=")
		revision, sum := int64(n+2), keys[n+1]
		kv := &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), CreateRevision: revision, ModRevision: revision, Version: 1}
		if before := live[key]; before != nil {
			kv.CreateRevision, kv.Version, sum = before.CreateRevision, before.Version+1, sum-sumOf(before)
		}
		live[key], keys, events = kv, append(keys, sum+sumOf(kv)), append(events, events[n+1]+sumOf(kv))
	}
	for _, a := range l.audits {
		isKnown := a.to > 0 && a.to < int64(len(keys))
		if !isKnown || a.from == 0 && a.sum != keys[a.to] || a.from > 0 && a.sum != events[a.to]-events[a.from-1] {
			t.Errorf("a wrong answer: %+v", a)
		}
	}
}

// isIntact demands that an etch reports neither damage nor a difference.
func isIntact(t testing.TB, s *Server) {
	t.Helper()
	_, values := (&Side{Server: s}).families(t)
	for _, series := range []string{"etch_integrity_damaged", "etch_integrity_difference"} {
		if values[series] != "0" {
			t.Fatalf("%s is %q\n%s", series, values[series], s.Log.Tail())
		}
	}
}

// awaitScrub waits until all pages of an etch have checksums, and a scrub has ended after that without finding damage.
func awaitScrub(t testing.TB, s *Server) {
	t.Helper()
	before := ""
	until(t, "checksums and a scrub", func() error {
		isIntact(t, s)
		_, values := (&Side{Server: s}).families(t)
		percent, last := values["etch_integrity_checksummed_percent"], values["etch_integrity_last_scrubbed_timestamp_seconds"]
		if before != "" && last != before {
			return nil
		}
		if percent == "100" {
			before = last
		}
		time.Sleep(200 * time.Millisecond)
		return fmt.Errorf("%s %%, last scrub at %s\n%s", percent, last, s.Log.Tail())
	})
	isIntact(t, s)
}
