package harness

// Damage to the pages of a database that are in use, and reads whose whole answers are checked.

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TreeNode is a page of the B+tree with its overflow.
type TreeNode struct {
	Offset, Used int
	// A leaf of old revisions. Any other node may be replaced by a commit that is under way.
	isLasting bool
}

// TreeNodes walks the newest root. bbolt cannot open the file of a running member.
func TreeNodes(file []byte) (nodes []TreeNode, pageSize int) {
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
		nodes = append(nodes, TreeNode{offset, end - offset, isLeaf && bucket == "key" && !isLast})
	}
	meta := 0
	if u32(pageSize+txidField) > u32(txidField) {
		meta = pageSize
	}
	walk(u32(meta+rootField), "", true)
	return nodes, pageSize
}

// PageFault gives the bytes that replace those at and around an offset. `other` is another page in use.
type PageFault func(t testing.TB, file []byte, at int, other []byte) (offset int, with []byte)

func FlippedBit(t testing.TB, file []byte, at int, _ []byte) (int, []byte) {
	return at, []byte{file[at] ^ 1<<RandomN(t, "damage", 8)}
}

func ZeroedSector(_ testing.TB, _ []byte, at int, _ []byte) (int, []byte) {
	return at - at%512, make([]byte, 512)
}

func MisplacedPage(_ testing.TB, _ []byte, at int, other []byte) (int, []byte) {
	return at - at%len(other), other
}

// DamagePages changes used bytes in n different nodes, of which at least one lasts.
func DamagePages(t testing.TB, s *Server, fault PageFault, n int) {
	t.Helper()
	file := OK[[]byte](t)(os.ReadFile(DatabaseOf(s)))
	nodes, pageSize := TreeNodes(file)
	if len(nodes) < 2*n || !slices.ContainsFunc(nodes, func(n TreeNode) bool { return n.isLasting }) {
		t.Fatalf("the database has only %d nodes", len(nodes))
	}
	for hit := map[TreeNode]bool{}; len(hit) < n; {
		node, other := nodes[RandomN(t, "damage", len(nodes))], nodes[RandomN(t, "damage", len(nodes))]
		at := node.Offset + RandomN(t, "damage", node.Used)
		offset, with := fault(t, file, at, file[other.Offset:][:pageSize])
		if with[at-offset] != file[at] && !hit[node] && (node.isLasting || len(hit) > 0) {
			t.Logf("%d bytes at %d of the node at page %d", len(with), offset-node.Offset, node.Offset/pageSize)
			Damage(t, DatabaseOf(s), int64(offset), with)
			hit[node] = true
		}
	}
}

// AlterWithBbolt replaces a text in the values of a stopped member. As in data from etcd, no checksum shows that.
func AlterWithBbolt(t testing.TB, s *Server, text, with string) {
	t.Helper()
	db := OK[*bbolt.DB](t)(bbolt.Open(DatabaseOf(s), 0o600, &bbolt.Options{NoFreelistSync: true}))
	defer db.Close()
	Fine(t, db.Update(func(tx *bbolt.Tx) error {
		rows := tx.Bucket([]byte("key")).Cursor()
		for revision, row := rows.Last(); revision != nil; revision, row = rows.Prev() {
			if bytes.Contains(row, []byte(text)) {
				return rows.Bucket().Put(revision, bytes.Replace(row, []byte(text), []byte(with), 1))
			}
		}
		return fmt.Errorf("no value has %q", text)
	}))
}

// Audited is an answer: all keys at the revision `to`, or the events from `from` to `to`.
type Audited struct {
	what     string
	from, to int64
	sum      uint32
}

func sumOf(kv *mvccpb.KeyValue) uint32 {
	return crc32.ChecksumIEEE(fmt.Appendf(nil, "%s=%s %d %d %d %d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease))
}

// Audit makes one read of a random kind that touches many pages. It may fail, and `end` checks it if it does not.
func (l *Traffic) Audit(ctx context.Context, t testing.TB, client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	l.Mu.Lock()
	highest := max(l.Highest, 2)
	l.Mu.Unlock()
	kind := []string{"linearizable", "serializable", "past", "watch"}[RandomN(t, "audit", 4)]
	a, past := Audited{what: fmt.Sprint(kind, " at ", client.Endpoints())}, 2+RandomN(t, "audit", highest-1)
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
	l.Mu.Lock()
	defer l.Mu.Unlock()
	if a.to != 0 {
		l.Audits = append(l.Audits, a)
	}
}

// StartAudits reads from each member until the traffic ends.
func (l *Traffic) StartAudits(t testing.TB, c *Cluster) {
	ctx, cancel := context.WithCancel(t.Context())
	stop := l.Stop
	l.Stop = func() { cancel(); stop() }
	for _, s := range c.Members {
		client := c.ClientOf(t, s.OwnEndpoint())
		l.Busy.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(5 * l.Pace) {
				l.Audit(ctx, t, client)
			}
		})
	}
}

// checkAudits compares the answers with the events of a watcher, which were compared with the acknowledged writes.
func (l *Traffic) checkAudits(t testing.TB, o *Observer) {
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
	for _, a := range l.Audits {
		isKnown := a.to > 0 && a.to < int64(len(keys))
		if !isKnown || a.from == 0 && a.sum != keys[a.to] || a.from > 0 && a.sum != events[a.to]-events[a.from-1] {
			t.Errorf("a wrong answer: %+v", a)
		}
	}
}

// IsIntact demands that an etch reports neither damage nor a difference.
func IsIntact(t testing.TB, s *Server) {
	t.Helper()
	_, values := (&Side{Server: s}).Families(t)
	for _, series := range []string{"etch_integrity_damaged", "etch_integrity_difference"} {
		if values[series] != "0" {
			t.Fatalf("%s is %q\n%s", series, values[series], s.Log.Tail())
		}
	}
}

// AwaitScrub waits until all pages of an etch have checksums, and a scrub has ended after that without finding damage.
func AwaitScrub(t testing.TB, s *Server) {
	t.Helper()
	before := ""
	Until(t, "checksums and a scrub", func() error {
		IsIntact(t, s)
		_, values := (&Side{Server: s}).Families(t)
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
	IsIntact(t, s)
}

func DatabaseOf(s *Server) string { return filepath.Join(s.Dir, "member", "snap", "db") }

// Falsify changes a value in the database of a member that is stopped.
func Falsify(t testing.TB, s *Server, from, to string) {
	t.Helper()
	db := OK[*bbolt.DB](t)(bbolt.Open(filepath.Join(s.Dir, "member", "snap", "db"), 0o600, nil))
	changed := 0
	Fine(t, db.Update(func(tx *bbolt.Tx) error {
		keys := tx.Bucket([]byte("key"))
		rows := map[string][]byte{}
		keys.ForEach(func(k, v []byte) error {
			if bytes.Contains(v, []byte(from)) {
				rows[string(k)] = bytes.ReplaceAll(v, []byte(from), []byte(to))
			}
			return nil
		})
		changed = len(rows)
		for k, v := range rows {
			if err := keys.Put([]byte(k), v); err != nil {
				return err
			}
		}
		return nil
	}))
	Fine(t, db.Close())
	if changed != 1 {
		t.Fatalf("%d rows have %q", changed, from)
	}
}

func Damage(t testing.TB, path string, at int64, with []byte) {
	t.Helper()
	f := OK[*os.File](t)(os.OpenFile(path, os.O_RDWR, 0))
	defer f.Close()
	OK[int](t)(f.WriteAt(with, at))
}

const PreciousValue = "balance=1000000"

// PutPrecious writes the key `k/precious` twice, between so many others that a list of all is sent in pieces.
func PutPrecious(t *testing.T, client *clientv3.Client) {
	put := func(key, value string) {
		Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(Timeout(), key, value) })
	}
	put("k/precious", "outdated")
	for i := range 40 {
		if put(fmt.Sprintf("k/%02d", i), strings.Repeat("x", 8000)); i == 20 {
			put("k/precious", PreciousValue)
		}
	}
}

// SpoilPrecious changes a byte of that value in the file of a running member, or zeroes its page.
func SpoilPrecious(t *testing.T, s *Server, isWholePage bool) {
	// It commits first, and leaves no pages for later commits to move.
	Retried(t, "defrag", func() (*clientv3.DefragmentResponse, error) {
		return NewClient(t, s).Defragment(Timeout(), s.OwnEndpoint())
	})
	for _, found := range regexp.MustCompile(PreciousValue).FindAllIndex(OK[[]byte](t)(os.ReadFile(DatabaseOf(s))), -1) {
		at := found[0]
		if Damage(t, DatabaseOf(s), int64(at+8), []byte("9")); isWholePage {
			Damage(t, DatabaseOf(s), int64(at&^4095), make([]byte, 4096))
		}
	}
}

func AwaitPageCode(t testing.TB, s *Server, path string, want int) {
	t.Helper()
	Until(t, path, func() error {
		if code, text := HTTPGet(t, "http://"+s.OwnEndpoint()+path); code != want {
			return fmt.Errorf("%d %s", code, text)
		}
		return nil
	})
}
