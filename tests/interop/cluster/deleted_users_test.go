package cluster

// The streams of a user end with a new password, and with a deletion even if a user of the same name is added at once.
// etcd never ends them.

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

const laterValue = "written after the change"

// userStreams are the running calls of one user, by kind. Each function reads its call until the call has delivered
// laterValue or the lock, and otherwise returns the error with which the call ends.
type userStreams map[string]func() error

// streamAdmin prepares and changes the users whose streams a test follows.
type streamAdmin struct {
	*harness.Side
	t *testing.T
}

// root logs in again, because each change of users ends a signed token.
func (a streamAdmin) root() string { return a.Login(a.t, "root", "root") }

// add creates a user with access to the prefix NAME/, and takes the user's lock and the lead in the user's election.
func (a streamAdmin) add(user string) {
	root := a.root()
	a.Must(a.t, root, "Lease/LeaseGrant", harness.Grant(a.holder(user), 1000))
	for _, queue := range []string{"/lock/holder", "/election/holder"} {
		a.Must(a.t, root, "KV/Put", harness.PutWith(user+queue, a.holder(user), false))
	}
	a.AddUser(a.t, root, user, [][]harness.Perm{{{Kind: harness.BothPerm, Key: user + "/", End: user + "0"}}})
}

func (a streamAdmin) holder(user string) int64 { return int64(user[0]) }

// replace deletes a user, and adds a user with the same name and role.
func (a streamAdmin) replace(user, password string) {
	a.Must(a.t, a.root(), "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: user})
	a.Must(a.t, a.root(), "Auth/UserAdd", &pb.AuthUserAddRequest{Name: user, Password: password})
	a.Must(a.t, a.root(), "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: user, Role: user + "-0"})
}

// release writes laterValue to the keys that the user's streams follow, and releases the user's lock.
func (a streamAdmin) release(user string) {
	root := a.root()
	for _, key := range []string{"/key", "/large", "/election/holder"} {
		a.Must(a.t, root, "KV/Put", harness.Put(user+key, laterValue))
	}
	a.Must(a.t, root, "KV/DeleteRange", harness.Del(user+"/lock/holder", ""))
}

// open starts the user's streams at an endpoint. The client of one watch stops reading, and that watch gets a backlog.
func (a streamAdmin) open(endpoint, user string) userStreams {
	t := a.t
	side := &harness.Side{Server: a.Server, Conn: harness.DialAt(t, endpoint)}
	token := side.Login(t, user, user)
	ctx := metadata.AppendToOutgoingContext(t.Context(), "token", token)
	watch := func(conn *grpc.ClientConn, key string) func() error {
		stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(ctx))
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq(user+key, "", 0)}}))
		if created := harness.OK[*pb.WatchResponse](t)(stream.Recv()); created.Canceled {
			t.Fatal(created.CancelReason)
		}
		return func() error {
			for {
				r, err := stream.Recv()
				if err != nil {
					return err
				}
				for _, event := range r.Events {
					if string(event.Kv.Value) == laterValue {
						return nil
					}
				}
			}
		}
	}
	small := harness.DialAt(t, endpoint, grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10))
	streams := userStreams{"watch": watch(side.Conn, "/key"), "stalled watch": watch(small, "/large")}

	election := &epb.LeaderRequest{Name: []byte(user + "/election")}
	observer := harness.OK[epb.Election_ObserveClient](t)(epb.NewElectionClient(side.Conn).Observe(ctx, election))
	harness.OK[*epb.LeaderResponse](t)(observer.Recv())
	streams["observer"] = func() error {
		_, err := observer.Recv()
		return err
	}

	locked := make(chan error, 1)
	lease := a.holder(user) + 1000
	side.Must(t, token, "Lease/LeaseGrant", harness.Grant(lease, 1000))
	go func() {
		_, err := lpb.NewLockClient(side.Conn).Lock(ctx, &lpb.LockRequest{Name: []byte(user + "/lock"), Lease: lease})
		locked <- err
	}()
	streams["lock"] = func() error { return <-locked }
	harness.Until(t, "the lock's key is queued", harness.Holds(func() bool {
		return strings.Contains(side.CallAs(token, "KV/Range", harness.Rng(fmt.Sprintf("%s/lock/%x", user, lease), "")), "kvs")
	}))
	for range 6 {
		side.Must(t, token, "KV/Put", harness.Put(user+"/large", strings.Repeat("x", 1<<20)))
	}
	return streams
}

// result reads one stream, but not for longer than the tests' patience.
func (s userStreams) result(t *testing.T, kind string) error {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- s[kind]() }()
	select {
	case err := <-done:
		return err
	case <-harness.Timeout().Done():
		t.Fatalf("the %s neither ends nor delivers", kind)
		return nil
	}
}

func (s userStreams) goOn(t *testing.T) {
	t.Helper()
	for kind := range s {
		if err := s.result(t, kind); err != nil {
			t.Errorf("the %s of an unchanged user ends: %v", kind, err)
		}
	}
}

func TestDeletedUsersStreamsEnd(t *testing.T) {
	t.Parallel()
	flags := tokenFlags(t)
	type arrangement struct{ way, token string }
	always := []arrangement{{"member", "simple"}, {"proxy", "jwt"}, {"replica", "simple"}}
	for _, a := range harness.PlusNightly(always, arrangement{"member", "jwt"}, arrangement{"proxy", "simple"}, arrangement{"replica", "jwt"}) {
		t.Run(a.way+" "+a.token, func(t *testing.T) {
			t.Parallel()
			// With a long election timeout, quiet streams rarely wake between the changes.
			s := harness.NewServer(t, "etch", flags[a.token], "--bcrypt-cost=4", "--unsafe-no-fsync", "--election-timeout=4000")
			if a.way == "replica" {
				s.BecomeReplica(t, []string{"etch"})
			}
			s.Start(t)
			admin, endpoint := streamAdmin{harness.Connect(t, s), t}, s.Endpoint()
			admin.EnableAuth(t)
			for _, user := range []string{"ann", "bob", "cat", "dan"} {
				admin.add(user)
			}
			if a.way == "proxy" {
				endpoint = harness.StartGrpcProxy(t, "--endpoints", endpoint).Addr
			}
			ann, bob, cat, dan := admin.open(endpoint, "ann"), admin.open(endpoint, "bob"), admin.open(endpoint, "cat"), admin.open(endpoint, "dan")

			admin.replace("ann", "new")
			admin.release("ann")
			admin.replace("bob", "bob")
			admin.Must(t, admin.root(), "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "dan", Password: "new"})
			if a.token == "jwt" {
				// The same password is no change. It ends simple tokens, as in etcd.
				admin.Must(t, admin.root(), "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "cat", Password: "cat"})
			}
			// Nothing is written for bob and dan, whose streams end all the same.
			for user, streams := range map[string]userStreams{"ann": ann, "bob": bob, "dan": dan} {
				for kind := range streams {
					err := streams.result(t, kind)
					if err == nil {
						t.Errorf("the %s of the changed user %s goes on", kind, user)
					} else if strings.HasSuffix(kind, "watch") && status.Code(err) != codes.Unavailable {
						t.Errorf("the %s of %s ends with %v", kind, user, err)
					}
				}
			}
			admin.release("cat")
			cat.goOn(t)
		})
	}
}

// A member that learns of the changes from a snapshot ends the streams of the users with another password hash.
func TestSnapshotEndsStreamsOfChangedUsers(t *testing.T) {
	t.Parallel()
	flags := tokenFlags(t)
	for _, token := range harness.PlusNightly([]string{"jwt"}, "simple") {
		t.Run(token, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, append([]string{flags[token], "--bcrypt-cost=4", "--unsafe-no-fsync"}, shortLog...)...)
			c.Lead(t, 1)
			admin, behind := streamAdmin{c.SideOf(t, 1), t}, c.Members[0]
			admin.EnableAuth(t)
			for _, user := range []string{"ann", "bob", "cat"} {
				admin.add(user)
			}
			ann, bob, cat := admin.open(behind.OwnEndpoint(), "ann"), admin.open(behind.OwnEndpoint(), "bob"), admin.open(behind.OwnEndpoint(), "cat")

			const lost = "lost TCP streaming connection with remote peer"
			before, root := admin.Log.Of(lost), admin.root()
			behind.Pause(t)
			harness.Until(t, "the leader gives up the member", func() error {
				admin.Must(t, root, "KV/Put", harness.Put("ballast", strings.Repeat("x", 200_000)))
				if admin.Log.Of(lost) == before {
					return errors.New("it has not")
				}
				return nil
			})
			admin.replace("ann", "new")
			admin.Must(t, admin.root(), "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "bob", Password: "new"})
			for _, user := range []string{"ann", "bob", "cat"} {
				admin.release(user)
			}
			root = admin.root()
			for range 450 {
				admin.Must(t, root, "KV/Put", harness.Put("ballast", ""))
			}
			harness.Fine(t, behind.Cmd.Process.Signal(syscall.SIGCONT))
			gotSnapshot(c, t, 0)

			for user, streams := range map[string]userStreams{"ann": ann, "bob": bob} {
				for kind := range streams {
					if err := streams.result(t, kind); status.Code(err) != codes.Unavailable {
						t.Errorf("the %s of %s ends with %v", kind, user, err)
					}
				}
			}
			cat.goOn(t)
		})
	}
}
