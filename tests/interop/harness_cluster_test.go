package interop

// Clusters whose members come, go, and may each be of another program.

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// cluster is a set of members. Each has a place, whose ports are those of whatever runs there.
type cluster struct {
	members []*Server
	peers   []string // peer URLs
	token   string
	args    []string // further flags of all members
	// access has the TLS settings and the user of the cluster's clients.
	access clientv3.Config
	// pace is an extra pause between the calls of its traffic, for tests that wait for long.
	pace time.Duration
}

// newCluster prepares a cluster with a member of each program, and starts none.
func newCluster(t testing.TB, programs []string, args ...string) *cluster {
	t.Helper()
	c := &cluster{token: fmt.Sprint("t", freePort(t)), args: args}
	var initial []string
	for i, program := range programs {
		c.place(t, program)
		initial = append(initial, c.initial(i))
	}
	for i := range programs {
		c.configure(i, "new", initial)
	}
	return c
}

// place makes room for one more member.
func (c *cluster) place(t testing.TB, program string) int {
	t.Helper()
	s := newServer(t, program)
	s.Log = &Log{waits: map[string]chan struct{}{}}
	c.members = append(c.members, s)
	c.peers = append(c.peers, fmt.Sprintf("http://127.0.0.1:%d", freePort(t)))
	return len(c.members) - 1
}

// runCluster starts a cluster with a member of each program.
func runCluster(t testing.TB, programs []string, args ...string) *cluster {
	t.Helper()
	c := newCluster(t, programs, args...)
	c.start(t)
	return c
}

func (c *cluster) start(t testing.TB) {
	t.Helper()
	for _, s := range c.members {
		s.Launch(t)
	}
	for i := range c.members {
		c.ready(t, i)
	}
}

func (c *cluster) ready(t testing.TB, i int) {
	t.Helper()
	if err := c.members[i].awaitReady(); err != nil {
		t.Fatalf("member %d, %s: %v\n%s", i, c.members[i].Program, err, c.members[i].Log.Tail())
	}
}

func (c *cluster) name(i int) string    { return fmt.Sprint("m", i) }
func (c *cluster) initial(i int) string { return c.name(i) + "=" + c.peers[i] }

// configure sets the flags with which a member starts.
func (c *cluster) configure(i int, state string, initial []string) {
	s := c.members[i]
	s.Own = slices.Concat([]string{
		"--name=" + c.name(i), "--data-dir=" + s.Dir,
		"--listen-client-urls=http://" + s.own(), "--advertise-client-urls=http://" + s.own(),
		"--listen-peer-urls=" + c.peers[i], "--initial-advertise-peer-urls=" + c.peers[i],
		"--initial-cluster=" + strings.Join(initial, ","), "--initial-cluster-state=" + state,
		"--initial-cluster-token=" + c.token,
	}, c.args)
}

// endpoints are the client ports of all places but these.
func (c *cluster) endpoints(except ...int) []string {
	var list []string
	for i, s := range c.members {
		if !slices.Contains(except, i) {
			list = append(list, s.own())
		}
	}
	return list
}

// client connects to all members.
func (c *cluster) client(t testing.TB) *clientv3.Client {
	t.Helper()
	return c.clientExcept(t)
}

// clientExcept connects to all members except the given ones. Only the member that answers a write is sure to have applied
// the write; caughtUp waits for another member.
func (c *cluster) clientExcept(t testing.TB, except ...int) *clientv3.Client {
	t.Helper()
	return c.clientOf(t, c.endpoints(except...)...)
}

func (c *cluster) clientOf(t testing.TB, endpoints ...string) *clientv3.Client {
	t.Helper()
	config := c.access
	config.Endpoints, config.Logger = endpoints, zap.NewNop()
	return openClient(t, config)
}

// id asks a member who it is.
func (c *cluster) id(t testing.TB, i int) uint64 {
	t.Helper()
	client := newClient(t, c.members[i])
	defer client.Close()
	return ok[*clientv3.StatusResponse](t)(client.Status(timeout(), c.members[i].own())).Header.MemberId
}

// leader waits until one of the members leads, and gives its place.
func (c *cluster) leader(t testing.TB, except ...int) int {
	t.Helper()
	client := c.clientExcept(t, except...)
	defer client.Close()
	for start := time.Now(); time.Since(start) < patience; time.Sleep(10 * time.Millisecond) {
		for i, s := range c.members {
			if slices.Contains(except, i) {
				continue
			}
			// Each call connects and logs in, which can take more than a second on a busy machine.
			ctx, cancel := context.WithTimeout(t.Context(), time.Second+time.Since(start)/4)
			r, err := client.Status(ctx, s.own())
			cancel()
			if err == nil && r.Leader == r.Header.MemberId {
				return i
			}
		}
	}
	t.Fatal("no leader")
	return 0
}

// lead makes a member the leader.
func (c *cluster) lead(t testing.TB, i int) {
	t.Helper()
	id := c.id(t, i)
	until(t, "leadership moves", func() error {
		at := c.leader(t)
		if at == i {
			return nil
		}
		client := newClient(t, c.members[at])
		defer client.Close()
		if _, err := client.MoveLeader(timeout(), id); err != nil {
			return err
		}
		return errors.New("it has another leader")
	})
}

// exchange stops a member and starts another program on its data.
func (c *cluster) exchange(t testing.TB, i int, program string) {
	t.Helper()
	s := c.members[i]
	s.Stop(t, syscall.SIGTERM)
	s.Program = program
	s.Launch(t)
	c.ready(t, i)
	c.caughtUp(t, i)
}

// caughtUp waits until a member has all that was acknowledged before.
func (c *cluster) caughtUp(t testing.TB, i int) {
	t.Helper()
	client := c.clientOf(t, c.members[i].Endpoint())
	defer client.Close()
	until(t, fmt.Sprintf("member %d, %s, catches up", i, c.members[i].Program), func() error {
		ctx, cancel := context.WithTimeout(t.Context(), patience/3)
		defer cancel()
		if _, err := client.Get(ctx, "x"); err != nil {
			return fmt.Errorf("%w\n%s", err, c.members[i].Log.Tail())
		}
		return nil
	})
}

// remove takes a member out of the cluster, which ends its process.
func (c *cluster) remove(t testing.TB, i int) {
	t.Helper()
	id, client := c.id(t, i), c.clientExcept(t, i)
	defer client.Close()
	unhealthy(t, "removing a member", func() error {
		_, err := client.MemberRemove(timeout(), id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil // The answer to an earlier try was lost.
		}
		return err
	})
	// An etcd exits with 1 if its listeners notice the end first.
	if code := c.members[i].AwaitExit(t); code != 0 && c.members[i].Program == "etch" {
		t.Errorf("%s ended with exit code %d when it was removed\n%s", c.members[i].Program, code, c.members[i].Log.Tail())
	}
}

// unhealthy repeats a change of the members for as long as not all of them have been connected for long enough, or the
// leader has gone.
func unhealthy(t testing.TB, what string, change func() error) {
	t.Helper()
	until(t, what, func() error {
		err := change()
		if err != nil && !errors.Is(err, rpctypes.ErrUnhealthy) && !repeated(err) {
			t.Fatalf("%s: %v", what, err)
		}
		return err
	})
}

// join adds a member with an empty directory at a place that is free: as a voter, or as a learner that is promoted.
func (c *cluster) join(t testing.TB, i int, program string, learner bool) {
	t.Helper()
	id := c.enter(t, i, program, learner)
	if learner {
		client := c.clientExcept(t, i)
		defer client.Close()
		isUncertain := false // whether an earlier call may have taken effect
		until(t, "promoting a learner", func() error {
			_, err := client.MemberPromote(timeout(), id)
			if isUncertain && errors.Is(err, rpctypes.ErrMemberNotLearner) {
				return nil
			}
			isUncertain = isUncertain || err != nil && repeated(err)
			return err
		})
	}
	c.caughtUp(t, i)
}

// enter adds a member with an empty directory at a place that is free, and starts it.
func (c *cluster) enter(t testing.TB, i int, program string, learner bool) (id uint64) {
	t.Helper()
	client := c.clientExcept(t, i)
	defer client.Close()
	var added *clientv3.MemberAddResponse
	isUncertain := false // whether an earlier call may have taken effect
	unhealthy(t, "adding a member", func() (err error) {
		if learner {
			added, err = client.MemberAddAsLearner(timeout(), []string{c.peers[i]})
		} else {
			added, err = client.MemberAdd(timeout(), []string{c.peers[i]})
		}
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			// etcd names members by URL and second: one that came and went within this second is in the way.
			return rpctypes.ErrUnhealthy
		}
		if isUncertain && (errors.Is(err, rpctypes.ErrPeerURLExist) || errors.Is(err, rpctypes.ErrMemberExist)) {
			added, err = addedAt(client, c.peers[i])
		}
		isUncertain = isUncertain || err != nil && repeated(err) && !errors.Is(err, rpctypes.ErrUnhealthy)
		return err
	})
	var initial []string
	for _, m := range added.Members {
		name := m.Name
		if m.ID == added.Member.ID {
			name = c.name(i)
		}
		for _, url := range m.PeerURLs {
			initial = append(initial, name+"="+url)
		}
	}
	s := c.members[i]
	var err error
	start := func() {
		s.Program, s.Dir = program, filepath.Join(t.TempDir(), "data")
		c.configure(i, "existing", initial)
		s.Launch(t)
		err = s.awaitReady()
	}
	start()
	retryEtcd(t, program, func() string {
		isStale := err != nil && strings.Contains(s.Log.String(), "member count is unequal")
		return reasonIf(isStale, "it asked a member that had not applied its addition yet")
	}, start)
	if err != nil {
		t.Fatalf("member %d, %s: %v\n%s", i, program, err, s.Log.Tail())
	}
	return added.Member.ID
}

// addedAt rebuilds the lost answer to the addition of a member.
func addedAt(client *clientv3.Client, url string) (*clientv3.MemberAddResponse, error) {
	list, err := client.MemberList(timeout())
	if err != nil {
		return nil, err
	}
	for _, m := range list.Members {
		if m.Name == "" && slices.Contains(m.PeerURLs, url) {
			return &clientv3.MemberAddResponse{Member: m, Members: list.Members}, nil
		}
	}
	return nil, fmt.Errorf("no new member at %s: %v", url, list.Members)
}

// agree demands the same hash of all keys from every member.
func (c *cluster) agree(t testing.TB) {
	t.Helper()
	all := c.client(t)
	defer all.Close()
	rev := ok[*clientv3.GetResponse](t)(all.Get(timeout(), "x")).Header.Revision
	first := ""
	for i, s := range c.members {
		c.caughtUp(t, i)
		r := ok[*clientv3.HashKVResponse](t)(all.HashKV(timeout(), s.own(), rev))
		hash := fmt.Sprintf("%d, compacted at %d", r.Hash, r.CompactRevision)
		if first == "" {
			first = hash
		}
		if hash != first {
			t.Errorf("at revision %d member 0, %s, has the hash %s, and member %d, %s, %s",
				rev, c.members[0].Program, first, i, s.Program, hash)
		}
	}
}
