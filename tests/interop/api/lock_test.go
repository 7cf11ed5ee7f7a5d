package api

// The lock and the election service: the same calls to etcd and to etch, and what etch promises beyond.

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

func said(m proto.Message, err error) string {
	if err != nil {
		return harness.ErrText(err)
	}
	return cutTerm(harness.Text(m))
}

func TestLockAndElectionTable(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	rows := []struct {
		name string
		call func(ctx context.Context, l lpb.LockClient, e epb.ElectionClient) (proto.Message, error)
	}{
		{"lock without that lease", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Lock(ctx, &lpb.LockRequest{Name: []byte("n"), Lease: 55})
		}},
		{"lock with a negative lease", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Lock(ctx, &lpb.LockRequest{Name: []byte("n"), Lease: -5})
		}},
		{"lock", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Lock(ctx, &lpb.LockRequest{Name: []byte("n"), Lease: 1234})
		}},
		{"lock again", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Lock(ctx, &lpb.LockRequest{Name: []byte("n"), Lease: 1234})
		}},
		{"lock without a name", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Lock(ctx, &lpb.LockRequest{Lease: 1234})
		}},
		{"unlock", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Unlock(ctx, &lpb.UnlockRequest{Key: []byte("n/4d2")})
		}},
		{"unlock again", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Unlock(ctx, &lpb.UnlockRequest{Key: []byte("n/4d2")})
		}},
		{"unlock nothing", func(ctx context.Context, l lpb.LockClient, _ epb.ElectionClient) (proto.Message, error) {
			return l.Unlock(ctx, &lpb.UnlockRequest{})
		}},
		{"no leader", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Leader(ctx, &epb.LeaderRequest{Name: []byte("e")})
		}},
		{"campaign", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Campaign(ctx, &epb.CampaignRequest{Name: []byte("e"), Lease: 1234, Value: []byte("one")})
		}},
		{"campaign again with the value", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Campaign(ctx, &epb.CampaignRequest{Name: []byte("e"), Lease: 1234, Value: []byte("one")})
		}},
		{"campaign again with another", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Campaign(ctx, &epb.CampaignRequest{Name: []byte("e"), Lease: 1234, Value: []byte("two")})
		}},
		{"campaign without that lease", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Campaign(ctx, &epb.CampaignRequest{Name: []byte("e"), Lease: 55})
		}},
		{"leader", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Leader(ctx, &epb.LeaderRequest{Name: []byte("e")})
		}},
		{"proclaim without a leader", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Proclaim(ctx, &epb.ProclaimRequest{Value: []byte("v")})
		}},
		{"proclaim by another", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Proclaim(ctx, &epb.ProclaimRequest{Leader: &epb.LeaderKey{Key: []byte("e/4d2"), Rev: 999, Lease: 1234}, Value: []byte("v")})
		}},
		{"proclaim without a key", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Proclaim(ctx, &epb.ProclaimRequest{Leader: &epb.LeaderKey{Rev: 1, Lease: 1234}, Value: []byte("v")})
		}},
		{"resign without a leader", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Resign(ctx, &epb.ResignRequest{})
		}},
		{"resign by another", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Resign(ctx, &epb.ResignRequest{Leader: &epb.LeaderKey{Key: []byte("e/4d2"), Rev: 999, Lease: 1234}})
		}},
		{"resign without a key", func(ctx context.Context, _ lpb.LockClient, e epb.ElectionClient) (proto.Message, error) {
			return e.Resign(ctx, &epb.ResignRequest{Leader: &epb.LeaderKey{Lease: 1234}})
		}},
	}
	p.Both(t, func(s *harness.Side) string {
		return said(pb.NewLeaseClient(s.Conn).LeaseGrant(harness.Timeout(), &pb.LeaseGrantRequest{ID: 1234, TTL: 600}))
	})
	// etch writes the key of a repeated call again. After the same put, etcd answers with the same header.
	rewritten := map[string]*pb.PutRequest{
		"lock again":                    {Key: []byte("n/4d2"), Lease: 1234},
		"campaign again with the value": {Key: []byte("e/4d2"), Value: []byte("one"), Lease: 1234},
		"campaign again with another":   {Key: []byte("e/4d2"), Value: []byte("two"), Lease: 1234},
	}
	for _, row := range rows {
		t.Run(row.name, func(t *testing.T) {
			p.Both(t, func(s *harness.Side) string {
				if again := rewritten[row.name]; again != nil && s.Program == "etcd" {
					harness.Answer(t, s, "KV/Put", again)
				}
				return said(row.call(harness.Timeout(), lpb.NewLockClient(s.Conn), epb.NewElectionClient(s.Conn)))
			})
		})
	}
	// The leader that the calls gave may proclaim and resign.
	p.Both(t, func(s *harness.Side) string {
		e := epb.NewElectionClient(s.Conn)
		won, err := e.Campaign(harness.Timeout(), &epb.CampaignRequest{Name: []byte("f"), Lease: 1234, Value: []byte("one")})
		if err != nil {
			return harness.ErrText(err)
		}
		observed, err := e.Observe(harness.Timeout(), &epb.LeaderRequest{Name: []byte("f")})
		if err != nil {
			return harness.ErrText(err)
		}
		out := said(observed.Recv())
		out += said(e.Proclaim(harness.Timeout(), &epb.ProclaimRequest{Leader: won.Leader, Value: []byte("two")}))
		out += said(observed.Recv())
		out += said(e.Resign(harness.Timeout(), &epb.ResignRequest{Leader: won.Leader}))
		out += said(e.Campaign(harness.Timeout(), &epb.CampaignRequest{Name: []byte("f"), Lease: 1234, Value: []byte("three")}))
		return out + said(observed.Recv())
	})
}

// Whoever comes next gets the lock next, and only once it is free.
func TestLocksGoInOrder(t *testing.T) {
	t.Parallel()
	s, c := harness.Etch(t)
	l := lpb.NewLockClient(harness.Dial(t, s))
	held := harness.OK[*lpb.LockResponse](t)(l.Lock(t.Context(), &lpb.LockRequest{Name: []byte("o")}))
	const waiting = 5
	order := make(chan int, waiting)
	var done sync.WaitGroup
	for i := range waiting {
		lease := harness.NewLease(t, c, 600)
		done.Go(func() {
			r, err := l.Lock(context.Background(), &lpb.LockRequest{Name: []byte("o"), Lease: lease})
			if err != nil {
				t.Error(err)
				return
			}
			order <- i
			if _, err := l.Unlock(context.Background(), &lpb.UnlockRequest{Key: r.Key}); err != nil {
				t.Error(err)
			}
		})
		harness.AwaitKeys(t, c, "o/", int64(i)+2)
	}
	select {
	case i := <-order:
		t.Fatalf("%d has a lock that another holds", i)
	default:
	}
	harness.Fine(t, func() error { _, err := l.Unlock(t.Context(), &lpb.UnlockRequest{Key: held.Key}); return err }())
	for want := range waiting {
		if i := <-order; i != want {
			t.Errorf("%d came before %d", i, want)
		}
	}
	done.Wait()
}

// A waiter whose lease dies is told at once, and is not granted the lock later.
func TestI11456LockOfADeadLeaseIsNotGranted(t *testing.T) {
	t.Parallel()
	s, c := harness.Etch(t)
	conn := harness.Dial(t, s)
	l, e := lpb.NewLockClient(conn), epb.NewElectionClient(conn)
	held := harness.OK[*lpb.LockResponse](t)(l.Lock(t.Context(), &lpb.LockRequest{Name: []byte("d")}))
	won := harness.OK[*epb.CampaignResponse](t)(e.Campaign(t.Context(), &epb.CampaignRequest{Name: []byte("v"), Value: []byte("x")}))
	lease := harness.NewLease(t, c, 600)
	ended := make(chan error, 2)
	go func() {
		_, err := l.Lock(context.Background(), &lpb.LockRequest{Name: []byte("d"), Lease: lease})
		ended <- err
	}()
	go func() {
		_, err := e.Campaign(context.Background(), &epb.CampaignRequest{Name: []byte("v"), Lease: lease})
		ended <- err
	}()
	harness.AwaitKeys(t, c, "d/", 2)
	harness.AwaitKeys(t, c, "v/", 2)
	harness.Fine(t, func() error { _, err := c.Revoke(t.Context(), clientv3.LeaseID(lease)); return err }())
	for range 2 {
		if err := <-ended; err == nil || !strings.Contains(err.Error(), "session is expired") {
			t.Errorf("granted to a lease that is dead: %v", err)
		}
	}
	// The holders were not disturbed, and their turn ends as ever.
	harness.Fine(t, func() error { _, err := l.Unlock(t.Context(), &lpb.UnlockRequest{Key: held.Key}); return err }())
	harness.Fine(t, func() error { _, err := e.Resign(t.Context(), &epb.ResignRequest{Leader: won.Leader}); return err }())
	harness.AwaitKeys(t, c, "d/", 0)
	harness.AwaitKeys(t, c, "v/", 0)
}

// Who stops waiting leaves the line, so that nobody waits for it.
func TestACancelledWaitLeavesTheLine(t *testing.T) {
	t.Parallel()
	for _, deadline := range []bool{false, true} {
		t.Run(fmt.Sprint("deadline ", deadline), func(t *testing.T) {
			t.Parallel()
			s, c := harness.Etch(t)
			l := lpb.NewLockClient(harness.Dial(t, s))
			harness.OK[*lpb.LockResponse](t)(l.Lock(t.Context(), &lpb.LockRequest{Name: []byte("c")}))
			ctx, cancel := context.WithCancel(t.Context())
			if deadline {
				ctx, cancel = context.WithTimeout(t.Context(), harness.Patience/10)
			}
			defer cancel()
			ended := make(chan error, 1)
			go func() {
				_, err := l.Lock(ctx, &lpb.LockRequest{Name: []byte("c")})
				ended <- err
			}()
			harness.AwaitKeys(t, c, "c/", 2)
			if !deadline {
				cancel()
			}
			if err := <-ended; err == nil {
				t.Fatal("the lock was granted twice")
			}
			harness.AwaitKeys(t, c, "c/", 1)
		})
	}
}

// The end of an earlier call can reach the store late. Only the latest call with a lease may delete the lease's key.
func TestRepeatedLockOwnsItsKey(t *testing.T) {
	t.Parallel()
	s, c := harness.Etch(t)
	side, locks := harness.Connect(t, s), lpb.NewLockClient(harness.Dial(t, s))
	harness.PutValue(t, c, "r/holder", "")
	lease := harness.NewLease(t, c, 600)
	key := fmt.Sprintf("r/%x", lease)
	version := func() int64 {
		if found := harness.OK[*clientv3.GetResponse](t)(c.Get(harness.Timeout(), key)).Kvs; len(found) > 0 {
			return found[0].Version
		}
		return 0
	}
	call := func(number int64) context.CancelFunc {
		ctx, cancel := context.WithCancel(t.Context())
		go locks.Lock(ctx, &lpb.LockRequest{Name: []byte("r"), Lease: lease})
		harness.Until(t, "the call has written its key", harness.Holds(func() bool { return version() == number }))
		return cancel
	}
	cancelFirst, cancelSecond := call(1), call(2)

	before := harness.OK[*clientv3.StatusResponse](t)(c.Status(harness.Timeout(), s.OwnEndpoint())).RaftIndex
	cancelFirst()
	harness.AwaitStatus(t, side, func(s *pb.StatusResponse) bool { return s.RaftAppliedIndex > before })
	if version() != 2 {
		t.Fatal("the first call has deleted the key of the second call")
	}
	cancelSecond()
	harness.Until(t, "the second call has deleted its key", harness.Holds(func() bool { return version() == 0 }))
}

// The caller's own permissions hold, at the start and while it waits.
func TestLockAsAUser(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--bcrypt-cost=4")
	p.Both(t, func(s *harness.Side) string {
		root := s.EnableAuth(t)
		s.AddUser(t, root, "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "mine/", End: "mine0"}}, {{Kind: harness.ReadPerm, Key: "seen/", End: "seen0"}}})
		ann := metadata.AppendToOutgoingContext(harness.Timeout(), "token", s.Login(t, "ann", "ann"))
		l, e := lpb.NewLockClient(s.Conn), epb.NewElectionClient(s.Conn)
		out := ""
		for _, name := range []string{"mine", "seen", "other"} {
			r, err := l.Lock(ann, &lpb.LockRequest{Name: []byte(name)})
			out += fmt.Sprintln(name, r != nil, harness.ErrText(err))
			_, err = l.Unlock(ann, &lpb.UnlockRequest{Key: append([]byte(name+"/"), bytes.TrimPrefix(r.GetKey(), []byte(name+"/"))...)})
			out += fmt.Sprintln(name, harness.ErrText(err))
			c, err := e.Campaign(ann, &epb.CampaignRequest{Name: []byte(name), Value: []byte("x")})
			out += fmt.Sprintln(name, c != nil, harness.ErrText(err))
			_, err = e.Leader(ann, &epb.LeaderRequest{Name: []byte(name)})
			out += fmt.Sprintln(name, harness.ErrText(err))
		}
		_, err := l.Lock(harness.Timeout(), &lpb.LockRequest{Name: []byte("mine")})
		out += harness.ErrText(err)
		_, err = l.Lock(metadata.AppendToOutgoingContext(harness.Timeout(), "token", "nobody.1"), &lpb.LockRequest{Name: []byte("mine")})
		return out + harness.ErrText(err)
	})
}

// Users are turned on while a client waits: from then on it is the one that its certificate names.
func TestLockWhileUsersAreTurnedOn(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ours")
	s := harness.SecureServer(t, "etch", append(ca.Mutual(ca.Sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	as := func(name string) *harness.Side {
		shown := credentials.NewTLS(ca.TLSConfig(t, ca.Sign(t, name, nil)))
		conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(shown)))
		t.Cleanup(func() { conn.Close() })
		return &harness.Side{Server: s, Conn: conn, Vars: map[string]int64{}}
	}
	root, ann := as("root"), as("ann")
	root.AddUser(t, "", "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "l/", End: "l0"}}})
	held := harness.OK[*lpb.LockResponse](t)(lpb.NewLockClient(root.Conn).Lock(harness.Timeout(), &lpb.LockRequest{Name: []byte("l")}))
	ended := make(chan error, 1)
	go func() {
		_, err := lpb.NewLockClient(ann.Conn).Lock(harness.Timeout(), &lpb.LockRequest{Name: []byte("l")})
		ended <- err
	}()
	harness.AwaitKeys(t, harness.SecureClient(t, s, ca.TLSConfig(t, ca.Sign(t, "root", nil))), "l/", 2)
	root.EnableAuth(t)
	harness.OK[*lpb.UnlockResponse](t)(lpb.NewLockClient(root.Conn).Unlock(harness.Timeout(), &lpb.UnlockRequest{Key: held.Key}))
	harness.Fine(t, <-ended)
}
