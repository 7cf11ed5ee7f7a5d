package cluster

// A rolling upgrade of a cluster with read replicas, from the release in ETCH_RELEASED_BIN.

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

// Each set-up is one that the manual describes, and keeps its flags during the upgrade and on the way back.
func TestReplicasInAnUpgrade(t *testing.T) {
	if harness.Programs[harness.ReleasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	peers, clients := harness.NewAuthority(t, "peers"), harness.NewAuthority(t, "clients")
	member := peers.PeerFlags(t, "member")
	oneCA := slices.Concat(member, peers.Mutual(peers.Sign(t, "server", nil)))
	for _, row := range []struct {
		name         string
		flags        []string
		membersFirst bool
	}{
		{"without TLS", nil, false},
		{"two CAs", slices.Concat(member, clients.Mutual(clients.Sign(t, "server", nil)), []string{"--replica-feed=any-peer"}), false},
		{"one CA and a common name", slices.Concat(oneCA, []string{"--peer-cert-allowed-cn=member"}), true},
		{"one CA and a host name, as in the chart", slices.Concat(oneCA, []string{"--peer-cert-allowed-hostname=localhost"}), true},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			upgradeWithReplicas(t, row.flags, row.membersFirst)
		})
	}
}

func upgradeWithReplicas(t *testing.T, tlsFlags []string, membersFirst bool) {
	released := slices.Repeat([]string{harness.ReleasedEtch}, 3)
	c := harness.NewCluster(t, released, append([]string{"--replica-feed=any-peer"}, harness.SourceFlags...)...)
	if tlsFlags != nil {
		c = harness.NewSecureCluster(t, released, func(int) []string { return slices.Concat(tlsFlags, harness.SourceFlags) })
		// The test's clients use the plain URL. The second URL makes the member load the CA of its clients.
		for _, s := range c.Members {
			s.SetFlag("listen-client-urls", fmt.Sprintf("http://%s,https://127.0.0.1:%d", s.OwnEndpoint(), harness.FreePort(t)))
		}
	}
	c.Start(t)
	replicas := &harness.Cluster{Pace: 100 * time.Millisecond}
	for _, name := range []string{"a", "b"} {
		r := harness.NewReplica(t, name, c.Peers, tlsFlags...)
		r.Own = slices.DeleteFunc(r.Own, func(flag string) bool { return flag == "--listen-peer-urls="+r.Feed })
		r.Program = harness.ReleasedEtch
		r.Start(t)
		replicas.Members = append(replicas.Members, r.Server)
	}
	load, client := replicas.StartTraffic(t, false), replicas.Client(t)
	lease := harness.Retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return client.Grant(harness.Timeout(), 600) }).ID
	replicasServe := func() {
		for i, r := range replicas.Members {
			replicas.CaughtUp(t, i)
			pinned := harness.NewClient(t, r)
			harness.Retried(t, "a write", func() (*clientv3.DeleteResponse, error) { return pinned.Delete(harness.Timeout(), "absent") })
			harness.Retried(t, "a renewal", func() (*clientv3.LeaseKeepAliveResponse, error) {
				return pinned.KeepAliveOnce(harness.Timeout(), lease)
			})
			harness.ReadReplica{Server: r}.HasCopied(t, 1)
		}
	}
	order := slices.Concat(replicas.Members, c.Members)
	if membersFirst {
		order = slices.Concat(c.Members, replicas.Members)
	}
	for _, s := range order {
		s.Stop(t, syscall.SIGTERM)
		s.Program = "etch"
		s.Start(t)
		replicasServe()
	}
	for _, s := range slices.Backward(order) {
		s.Stop(t, syscall.SIGTERM)
		s.Program = harness.ReleasedEtch
		s.Start(t)
		replicasServe()
	}
	load.End(t, replicas)
	(&harness.Cluster{Members: order}).Agree(t)
}

// A client with a password keeps its watch and its lease while all processes change their release, and back.
func TestSignedTokensInAnUpgrade(t *testing.T) {
	if harness.Programs[harness.ReleasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	flags := slices.Concat(ca.PeerFlags(t, "member"), ca.Mutual(ca.Sign(t, "server", nil)), []string{"--peer-cert-allowed-cn=member", tokenFlags(t)["jwt"]})
	c := harness.NewSecureCluster(t, slices.Repeat([]string{harness.ReleasedEtch}, 3), func(int) []string { return slices.Concat(flags, harness.SourceFlags) })
	r := harness.NewReplica(t, "r", c.Peers, flags...)
	r.Program = harness.ReleasedEtch
	r.SetFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)))
	order := append([]*harness.Server{r.Server}, c.Members...)
	for _, s := range order {
		s.SetFlag("listen-client-urls", "https://"+s.OwnEndpoint())
	}
	c.Start(t)
	r.Start(t)
	nameless := ca.Sign(t, "", nil)
	admin := ca.ConnectAs(t, nameless, r.OwnEndpoint())
	admin.AddUser(t, "", "ann", onlyOwnKey)
	admin.EnableAuth(t)
	as := func(user string, s *harness.Server) *clientv3.Client {
		return harness.OpenClient(t, clientv3.Config{Endpoints: []string{"https://" + s.OwnEndpoint()}, DialTimeout: harness.Patience, Logger: zap.NewNop(), TLS: ca.TLSConfig(t, nameless), Username: user, Password: user})
	}
	ann, root := as("ann", r.Server), as("root", c.Members[0])
	lease := harness.Retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return ann.Grant(harness.Timeout(), 600) }).ID
	events := ann.Watch(t.Context(), "own", clientv3.WithRev(harness.PutValue(t, ann, "own", "first", clientv3.WithLease(lease))+1))
	step := 0
	change := func(s *harness.Server, program string) {
		// After this change of the users, a restarted process cannot date root's password.
		step++
		harness.Until(t, "a new role", func() error {
			if _, err := root.RoleAdd(harness.Timeout(), fmt.Sprint("role", step)); !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
				return err
			}
			return nil
		})
		s.Stop(t, syscall.SIGTERM)
		s.Program = program
		s.Start(t)
		harness.Retried(t, "the users", func() (*clientv3.AuthUserListResponse, error) { return root.UserList(harness.Timeout()) })
		harness.Retried(t, "a renewal", func() (*clientv3.LeaseKeepAliveResponse, error) { return ann.KeepAliveOnce(harness.Timeout(), lease) })
		revision := harness.PutValue(t, ann, "own", fmt.Sprint(step), clientv3.WithLease(lease))
		for seen := int64(0); seen < revision; {
			select {
			case got, isOpen := <-events:
				if !isOpen || got.Err() != nil {
					t.Fatalf("the watch ends in step %d: %v", step, got.Err())
				}
				for _, event := range got.Events {
					seen = event.Kv.ModRevision
				}
			case <-harness.Timeout().Done():
				t.Fatalf("no event in step %d", step)
			}
		}
	}
	for _, s := range order {
		change(s, "etch")
	}
	for _, s := range slices.Backward(order) {
		change(s, harness.ReleasedEtch)
	}
}

// Each link of the chain joins two releases. A burst of many windows ends only if each source confirms all proposals.
func TestReplicasOfTwoReleasesForwardABurst(t *testing.T) {
	if harness.Programs[harness.ReleasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	c := harness.RunMixedSources(t, []string{harness.ReleasedEtch}, harness.SourceFlags...)
	source := c.Peers[0]
	for i, program := range []string{"etch", harness.ReleasedEtch, "etch"} {
		r := harness.NewReplica(t, fmt.Sprint("r", i), []string{source})
		r.Program, source = program, r.Feed
		r.Start(t)
		client, value := harness.NewClient(t, r.Server), strings.Repeat("v", 20_000)
		var puts sync.WaitGroup
		for range 100 {
			puts.Go(func() {
				if err := harness.PutWithin(client, harness.Patience, "key", value); err != nil {
					t.Errorf("a put at replica %d: %v", i, err)
				}
			})
		}
		puts.Wait()
	}
}
