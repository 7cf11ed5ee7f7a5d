package harness

// etcd's Go client, and data that tests write with it.

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func UserClient(t testing.TB, s *Server, user string) *clientv3.Client {
	t.Helper()
	return OpenClient(t, clientv3.Config{Endpoints: []string{s.Endpoint()}, DialTimeout: Patience, Logger: zap.NewNop(), Username: user, Password: user})
}

func NewLease(t *testing.T, c *clientv3.Client, ttl int64) int64 {
	t.Helper()
	return int64(OK[*clientv3.LeaseGrantResponse](t)(c.Grant(t.Context(), ttl)).ID)
}

// PutKeys puts so many keys below a prefix, each with a value of this size.
func PutKeys(t testing.TB, c *clientv3.Client, prefix string, keys, size int, options ...clientv3.OpOption) {
	t.Helper()
	value, step := strings.Repeat("v", size), min(128, max(1, (1<<20)/(size+64)))
	for first := 0; first < keys; first += step {
		var puts []clientv3.Op
		for n := first; n < min(first+step, keys); n++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%06d", prefix, n), value, options...))
		}
		OK[*clientv3.TxnResponse](t)(c.Txn(Timeout()).Then(puts...).Commit())
	}
}

func PutAll(t testing.TB, client *clientv3.Client, pairs ...string) (revision int64) {
	t.Helper()
	for _, pair := range pairs {
		key, value, _ := strings.Cut(pair, "=")
		revision = OK[*clientv3.PutResponse](t)(client.Put(Timeout(), key, value)).Header.Revision
	}
	return revision
}

// OpenClient gives a client that is closed when the test ends.
func OpenClient(t testing.TB, config clientv3.Config) *clientv3.Client {
	t.Helper()
	c := OK[*clientv3.Client](t)(clientv3.New(config))
	t.Cleanup(func() { c.Close() })
	return c
}

// NewClient gives a client of a server.
func NewClient(t testing.TB, s *Server) *clientv3.Client {
	t.Helper()
	return OpenClient(t, clientv3.Config{
		Endpoints: []string{s.Endpoint()}, DialTimeout: Patience, Logger: zap.NewNop(),
		MaxCallRecvMsgSize: 1 << 30, MaxCallSendMsgSize: 1 << 30,
	})
}

// Etch starts an etch and gives a client of it.
func Etch(t testing.TB, args ...string) (*Server, *clientv3.Client) {
	t.Helper()
	s := StartServer(t, "etch", args...)
	return s, NewClient(t, s)
}

// RustProgram gives the path of etch-client's side, built with the workspace.
func RustProgram(t testing.TB) string {
	t.Helper()
	if path := os.Getenv("SCENARIOS_BIN"); path != "" {
		return path
	}
	root := OK[string](t)(filepath.Abs(filepath.Join("..", "..")))
	target := os.Getenv("CARGO_TARGET_DIR")
	if target == "" {
		target = filepath.Join(root, "target")
	}
	buildScenarios.Do(func() {
		// With --workspace, the features are those of the Rust tests, so both share one build.
		cmd := exec.Command("cargo", "build", "--quiet", "--profile=test", "--workspace", "--example", "scenarios")
		cmd.Dir = root
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("cargo build: %v\n%s", err, out)
		}
	})
	return filepath.Join(target, "debug", "examples", "scenarios")
}

var buildScenarios sync.Once

// NotUTF8 is a Chinese word in the encoding GBK. Its second half happens to be valid UTF-8.
const NotUTF8 = "\xd4\xcb\xce\xac"

// PutWithin writes a key, and gives up after this time.
func PutWithin(client *clientv3.Client, limit time.Duration, key, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	_, err := client.Put(ctx, key, value)
	return err
}

// PutIncompressible writes this many MiB to keys with the prefix, and returns the last revision.
func PutIncompressible(t testing.TB, client *clientv3.Client, prefix string, mib int) (revision int64) {
	value := make([]byte, 512<<10)
	for i := range 2 * mib {
		rand.Read(value)
		revision = OK[*clientv3.PutResponse](t)(client.Put(Timeout(), fmt.Sprint(prefix, i), string(value))).Header.Revision
	}
	return revision
}

// StallDownload starts a snapshot and reads only its first message. The returned function reads and checks the rest.
func StallDownload(t testing.TB, s *Server) (finish func() error) {
	conn := OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10)))
	t.Cleanup(func() { conn.Close() })
	stream := OK[pb.Maintenance_SnapshotClient](t)(pb.NewMaintenanceClient(conn).Snapshot(t.Context(), &pb.SnapshotRequest{}))
	last := OK[*pb.SnapshotResponse](t)(stream.Recv())
	return func() error {
		sum := sha256.New()
		for next, err := stream.Recv(); err != io.EOF; next, err = stream.Recv() {
			if err != nil {
				return err
			}
			sum.Write(last.Blob)
			last = next
		}
		if !bytes.Equal(last.Blob, sum.Sum(nil)) {
			return errors.New("the snapshot has another digest")
		}
		return nil
	}
}

// PutMegabytes overwrites one key with values of 1 MiB, and returns the last revision.
func PutMegabytes(t *testing.T, client *clientv3.Client, count int) (revision int64) {
	for range count {
		revision = PutAll(t, client, "large="+strings.Repeat("x", 1<<20))
	}
	return revision
}

// ShortBackoff is the wait after the first failure of a request.
const ShortBackoff = 50 * time.Millisecond

func AwaitKeyCount(t *testing.T, client *clientv3.Client, prefix string, count int64) {
	t.Helper()
	Until(t, fmt.Sprint(count, " keys in ", prefix), Holds(func() bool {
		return OK[*clientv3.GetResponse](t)(client.Get(Timeout(), prefix, clientv3.WithPrefix())).Count == count
	}))
}
