package harness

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

// Cluster is a set of members. Each has a place, whose ports are those of whatever runs there.
type Cluster struct {
	Members []*Server
	Peers   []string // peer URLs
	Token   string
	Args    []string // further flags of all members
	// Access has the TLS settings and the user of the cluster's clients.
	Access clientv3.Config
	// Pace is an extra pause between the calls of its traffic, for tests that wait for long.
	Pace time.Duration
}

// NewCluster prepares a cluster with a member of each program, and starts none.
func NewCluster(t testing.TB, programs []string, args ...string) *Cluster {
	t.Helper()
	c := &Cluster{Token: fmt.Sprint("t", FreePort(t)), Args: args}
	var initial []string
	for i, program := range programs {
		c.Place(t, program)
		initial = append(initial, c.Initial(i))
	}
	for i := range programs {
		c.Configure(i, "new", initial)
	}
	return c
}

// Place makes room for one more member.
func (c *Cluster) Place(t testing.TB, program string) int {
	t.Helper()
	s := NewServer(t, program)
	s.Log = &Log{Waits: map[string]chan struct{}{}}
	c.Members = append(c.Members, s)
	c.Peers = append(c.Peers, fmt.Sprintf("http://127.0.0.1:%d", FreePort(t)))
	return len(c.Members) - 1
}

// RunCluster starts a cluster with a member of each program.
func RunCluster(t testing.TB, programs []string, args ...string) *Cluster {
	t.Helper()
	c := NewCluster(t, programs, args...)
	c.Start(t)
	return c
}

func (c *Cluster) Start(t testing.TB) {
	t.Helper()
	for _, s := range c.Members {
		s.Launch(t)
	}
	for i := range c.Members {
		c.Ready(t, i)
	}
}

func (c *Cluster) Ready(t testing.TB, i int) {
	t.Helper()
	if err := c.Members[i].AwaitReady(); err != nil {
		t.Fatalf("member %d, %s: %v\n%s", i, c.Members[i].Program, err, c.Members[i].Log.Tail())
	}
}

func (c *Cluster) Name(i int) string    { return fmt.Sprint("m", i) }
func (c *Cluster) Initial(i int) string { return c.Name(i) + "=" + c.Peers[i] }

// Configure sets the flags with which a member starts.
func (c *Cluster) Configure(i int, state string, initial []string) {
	s := c.Members[i]
	s.Own = slices.Concat([]string{
		"--name=" + c.Name(i), "--data-dir=" + s.Dir,
		"--listen-client-urls=http://" + s.OwnEndpoint(), "--advertise-client-urls=http://" + s.OwnEndpoint(),
		"--listen-peer-urls=" + c.Peers[i], "--initial-advertise-peer-urls=" + c.Peers[i],
		"--initial-cluster=" + strings.Join(initial, ","), "--initial-cluster-state=" + state,
		"--initial-cluster-token=" + c.Token,
	}, c.Args)
}

// Endpoints are the client ports of all places but these.
func (c *Cluster) Endpoints(except ...int) []string {
	var list []string
	for i, s := range c.Members {
		if !slices.Contains(except, i) {
			list = append(list, s.OwnEndpoint())
		}
	}
	return list
}

// Client connects to all members.
func (c *Cluster) Client(t testing.TB) *clientv3.Client {
	t.Helper()
	return c.ClientExcept(t)
}

// ClientExcept connects to all members except the given ones. Only the member that answers a write is sure to have applied
// the write; CaughtUp waits for another member.
func (c *Cluster) ClientExcept(t testing.TB, except ...int) *clientv3.Client {
	t.Helper()
	return c.ClientOf(t, c.Endpoints(except...)...)
}

func (c *Cluster) ClientOf(t testing.TB, endpoints ...string) *clientv3.Client {
	t.Helper()
	config := c.Access
	config.Endpoints, config.Logger = endpoints, zap.NewNop()
	return OpenClient(t, config)
}

// ID asks a member who it is.
func (c *Cluster) ID(t testing.TB, i int) uint64 {
	t.Helper()
	client := NewClient(t, c.Members[i])
	defer client.Close()
	return OK[*clientv3.StatusResponse](t)(client.Status(Timeout(), c.Members[i].OwnEndpoint())).Header.MemberId
}

// Leader waits until one of the members leads, and gives its place.
func (c *Cluster) Leader(t testing.TB, except ...int) int {
	t.Helper()
	client := c.ClientExcept(t, except...)
	defer client.Close()
	for start := time.Now(); time.Since(start) < Patience; time.Sleep(10 * time.Millisecond) {
		for i, s := range c.Members {
			if slices.Contains(except, i) {
				continue
			}
			// Each call connects and logs in, which can take more than a second on a busy machine.
			ctx, cancel := context.WithTimeout(t.Context(), time.Second+time.Since(start)/4)
			r, err := client.Status(ctx, s.OwnEndpoint())
			cancel()
			if err == nil && r.Leader == r.Header.MemberId {
				return i
			}
		}
	}
	t.Fatal("no leader")
	return 0
}

// Lead makes a member the leader.
func (c *Cluster) Lead(t testing.TB, i int) {
	t.Helper()
	id := c.ID(t, i)
	Until(t, "leadership moves", func() error {
		at := c.Leader(t)
		if at == i {
			return nil
		}
		client := NewClient(t, c.Members[at])
		defer client.Close()
		if _, err := client.MoveLeader(Timeout(), id); err != nil {
			return err
		}
		return errors.New("it has another leader")
	})
}

// Exchange stops a member and starts another program on its data.
func (c *Cluster) Exchange(t testing.TB, i int, program string) {
	t.Helper()
	s := c.Members[i]
	s.Stop(t, syscall.SIGTERM)
	s.Program = program
	s.Launch(t)
	c.Ready(t, i)
	c.CaughtUp(t, i)
}

// CaughtUp waits until a member has all that was acknowledged before.
func (c *Cluster) CaughtUp(t testing.TB, i int) {
	t.Helper()
	client := c.ClientOf(t, c.Members[i].Endpoint())
	defer client.Close()
	Until(t, fmt.Sprintf("member %d, %s, catches up", i, c.Members[i].Program), func() error {
		ctx, cancel := context.WithTimeout(t.Context(), Patience/3)
		defer cancel()
		if _, err := client.Get(ctx, "x"); err != nil {
			return fmt.Errorf("%w\n%s", err, c.Members[i].Log.Tail())
		}
		return nil
	})
}

// Remove takes a member out of the cluster, which ends its process.
func (c *Cluster) Remove(t testing.TB, i int) {
	t.Helper()
	id, client := c.ID(t, i), c.ClientExcept(t, i)
	defer client.Close()
	Unhealthy(t, "removing a member", func() error {
		_, err := client.MemberRemove(Timeout(), id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil // The answer to an earlier try was lost.
		}
		return err
	})
	// An etcd exits with 1 if its listeners notice the end first.
	if code := c.Members[i].AwaitExit(t); code != 0 && c.Members[i].Program == "etch" {
		t.Errorf("%s ended with exit code %d when it was removed\n%s", c.Members[i].Program, code, c.Members[i].Log.Tail())
	}
}

// Unhealthy repeats a change of the members for as long as not all of them have been connected for long enough, or the
// leader has gone.
func Unhealthy(t testing.TB, what string, change func() error) {
	t.Helper()
	Until(t, what, func() error {
		err := change()
		if err != nil && !errors.Is(err, rpctypes.ErrUnhealthy) && !Repeated(err) {
			t.Fatalf("%s: %v", what, err)
		}
		return err
	})
}

// Join adds a member with an empty directory at a place that is free: as a voter, or as a learner that is promoted.
func (c *Cluster) Join(t testing.TB, i int, program string, learner bool) {
	t.Helper()
	id := c.Enter(t, i, program, learner)
	if learner {
		client := c.ClientExcept(t, i)
		defer client.Close()
		isUncertain := false // whether an earlier call may have taken effect
		Until(t, "promoting a learner", func() error {
			_, err := client.MemberPromote(Timeout(), id)
			if isUncertain && errors.Is(err, rpctypes.ErrMemberNotLearner) {
				return nil
			}
			isUncertain = isUncertain || err != nil && Repeated(err)
			return err
		})
	}
	c.CaughtUp(t, i)
}

// Enter adds a member with an empty directory at a place that is free, and starts it.
func (c *Cluster) Enter(t testing.TB, i int, program string, learner bool) (id uint64) {
	t.Helper()
	client := c.ClientExcept(t, i)
	defer client.Close()
	var added *clientv3.MemberAddResponse
	isUncertain := false // whether an earlier call may have taken effect
	Unhealthy(t, "adding a member", func() (err error) {
		if learner {
			added, err = client.MemberAddAsLearner(Timeout(), []string{c.Peers[i]})
		} else {
			added, err = client.MemberAdd(Timeout(), []string{c.Peers[i]})
		}
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			// etcd names members by URL and second: one that came and went within this second is in the way.
			return rpctypes.ErrUnhealthy
		}
		if isUncertain && (errors.Is(err, rpctypes.ErrPeerURLExist) || errors.Is(err, rpctypes.ErrMemberExist)) {
			added, err = addedAt(client, c.Peers[i])
		}
		isUncertain = isUncertain || err != nil && Repeated(err) && !errors.Is(err, rpctypes.ErrUnhealthy)
		return err
	})
	var initial []string
	for _, m := range added.Members {
		name := m.Name
		if m.ID == added.Member.ID {
			name = c.Name(i)
		}
		for _, url := range m.PeerURLs {
			initial = append(initial, name+"="+url)
		}
	}
	s := c.Members[i]
	var err error
	start := func() {
		s.Program, s.Dir = program, filepath.Join(t.TempDir(), "data")
		c.Configure(i, "existing", initial)
		s.Launch(t)
		err = s.AwaitReady()
	}
	start()
	RetryEtcd(t, program, func() string {
		isStale := err != nil && strings.Contains(s.Log.String(), "member count is unequal")
		return ReasonIf(isStale, "it asked a member that had not applied its addition yet")
	}, start)
	if err != nil {
		t.Fatalf("member %d, %s: %v\n%s", i, program, err, s.Log.Tail())
	}
	return added.Member.ID
}

// addedAt rebuilds the lost answer to the addition of a member.
func addedAt(client *clientv3.Client, url string) (*clientv3.MemberAddResponse, error) {
	list, err := client.MemberList(Timeout())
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

// Agree demands the same hash of all keys from every member.
func (c *Cluster) Agree(t testing.TB) {
	t.Helper()
	all := c.Client(t)
	defer all.Close()
	rev := OK[*clientv3.GetResponse](t)(all.Get(Timeout(), "x")).Header.Revision
	first := ""
	for i, s := range c.Members {
		c.CaughtUp(t, i)
		r := OK[*clientv3.HashKVResponse](t)(all.HashKV(Timeout(), s.OwnEndpoint(), rev))
		hash := fmt.Sprintf("%d, compacted at %d", r.Hash, r.CompactRevision)
		if first == "" {
			first = hash
		}
		if hash != first {
			t.Errorf("at revision %d member 0, %s, has the hash %s, and member %d, %s, %s",
				rev, c.Members[0].Program, first, i, s.Program, hash)
		}
	}
}
