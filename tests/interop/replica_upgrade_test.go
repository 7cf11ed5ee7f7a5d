package interop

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
)

// Each set-up is one that the manual describes, and keeps its flags during the upgrade and on the way back.
func TestReplicasInAnUpgrade(t *testing.T) {
	if programs[releasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	peers, clients := newAuthority(t, "peers"), newAuthority(t, "clients")
	member := peers.peerFlags(t, "member")
	oneCA := slices.Concat(member, peers.mutual(peers.sign(t, "server", nil)))
	for _, row := range []struct {
		name         string
		flags        []string
		membersFirst bool
	}{
		{"without TLS", nil, false},
		{"two CAs", slices.Concat(member, clients.mutual(clients.sign(t, "server", nil)), []string{"--replica-feed=any-peer"}), false},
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
	released := slices.Repeat([]string{releasedEtch}, 3)
	c := newCluster(t, released, append([]string{"--replica-feed=any-peer"}, sourceFlags...)...)
	if tlsFlags != nil {
		c = newSecureCluster(t, released, func(int) []string { return slices.Concat(tlsFlags, sourceFlags) })
		// The test's clients use the plain URL. The second URL makes the member load the CA of its clients.
		for _, s := range c.members {
			s.setFlag("listen-client-urls", fmt.Sprintf("http://%s,https://127.0.0.1:%d", s.own(), freePort(t)))
		}
	}
	c.start(t)
	replicas := &cluster{pace: 100 * time.Millisecond}
	for _, name := range []string{"a", "b"} {
		r := newReplica(t, name, c.peers, tlsFlags...)
		r.Own = slices.DeleteFunc(r.Own, func(flag string) bool { return flag == "--listen-peer-urls="+r.feed })
		r.Program = releasedEtch
		r.Start(t)
		replicas.members = append(replicas.members, r.Server)
	}
	load, client := replicas.startTraffic(t, false), replicas.client(t)
	lease := retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return client.Grant(timeout(), 600) }).ID
	replicasServe := func() {
		for i, r := range replicas.members {
			replicas.caughtUp(t, i)
			pinned := newClient(t, r)
			retried(t, "a write", func() (*clientv3.DeleteResponse, error) { return pinned.Delete(timeout(), "absent") })
			retried(t, "a renewal", func() (*clientv3.LeaseKeepAliveResponse, error) { return pinned.KeepAliveOnce(timeout(), lease) })
			readReplica{Server: r}.hasCopied(t, 1)
		}
	}
	order := slices.Concat(replicas.members, c.members)
	if membersFirst {
		order = slices.Concat(c.members, replicas.members)
	}
	for _, s := range order {
		s.Stop(t, syscall.SIGTERM)
		s.Program = "etch"
		s.Start(t)
		replicasServe()
	}
	for _, s := range slices.Backward(order) {
		s.Stop(t, syscall.SIGTERM)
		s.Program = releasedEtch
		s.Start(t)
		replicasServe()
	}
	load.end(t, replicas)
	(&cluster{members: order}).agree(t)
}

// A client with a password keeps its watch and its lease while all processes change their release, and back.
func TestSignedTokensInAnUpgrade(t *testing.T) {
	if programs[releasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	ca := newAuthority(t, "ca")
	flags := slices.Concat(ca.peerFlags(t, "member"), ca.mutual(ca.sign(t, "server", nil)), []string{"--peer-cert-allowed-cn=member", tokenFlags(t)["jwt"]})
	c := newSecureCluster(t, slices.Repeat([]string{releasedEtch}, 3), func(int) []string { return slices.Concat(flags, sourceFlags) })
	r := newReplica(t, "r", c.peers, flags...)
	r.Program = releasedEtch
	r.setFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", freePort(t)))
	order := append([]*Server{r.Server}, c.members...)
	for _, s := range order {
		s.setFlag("listen-client-urls", "https://"+s.own())
	}
	c.start(t)
	r.Start(t)
	nameless := ca.sign(t, "", nil)
	admin := ca.connectAs(t, nameless, r.own())
	admin.addUser(t, "", "ann", onlyOwnKey)
	admin.enableAuth(t)
	as := func(user string, s *Server) *clientv3.Client {
		return openClient(t, clientv3.Config{Endpoints: []string{"https://" + s.own()}, DialTimeout: patience, Logger: zap.NewNop(), TLS: ca.tlsConfig(t, nameless), Username: user, Password: user})
	}
	ann, root := as("ann", r.Server), as("root", c.members[0])
	lease := retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return ann.Grant(timeout(), 600) }).ID
	events := ann.Watch(t.Context(), "own", clientv3.WithRev(putValue(t, ann, "own", "first", clientv3.WithLease(lease))+1))
	step := 0
	change := func(s *Server, program string) {
		// After this change of the users, a restarted process cannot date root's password.
		step++
		until(t, "a new role", func() error {
			if _, err := root.RoleAdd(timeout(), fmt.Sprint("role", step)); !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
				return err
			}
			return nil
		})
		s.Stop(t, syscall.SIGTERM)
		s.Program = program
		s.Start(t)
		retried(t, "the users", func() (*clientv3.AuthUserListResponse, error) { return root.UserList(timeout()) })
		retried(t, "a renewal", func() (*clientv3.LeaseKeepAliveResponse, error) { return ann.KeepAliveOnce(timeout(), lease) })
		revision := putValue(t, ann, "own", fmt.Sprint(step), clientv3.WithLease(lease))
		for seen := int64(0); seen < revision; {
			select {
			case got, isOpen := <-events:
				if !isOpen || got.Err() != nil {
					t.Fatalf("the watch ends in step %d: %v", step, got.Err())
				}
				for _, event := range got.Events {
					seen = event.Kv.ModRevision
				}
			case <-timeout().Done():
				t.Fatalf("no event in step %d", step)
			}
		}
	}
	for _, s := range order {
		change(s, "etch")
	}
	for _, s := range slices.Backward(order) {
		change(s, releasedEtch)
	}
}

// Each link of the chain joins two releases. A burst of many windows ends only if each source confirms all proposals.
func TestReplicasOfTwoReleasesForwardABurst(t *testing.T) {
	if programs[releasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	c := runMixedSources(t, []string{releasedEtch}, sourceFlags...)
	source := c.peers[0]
	for i, program := range []string{"etch", releasedEtch, "etch"} {
		r := newReplica(t, fmt.Sprint("r", i), []string{source})
		r.Program, source = program, r.feed
		r.Start(t)
		client, value := newClient(t, r.Server), strings.Repeat("v", 20_000)
		var puts sync.WaitGroup
		for range 100 {
			puts.Go(func() {
				if err := putWithin(client, patience, "key", value); err != nil {
					t.Errorf("a put at replica %d: %v", i, err)
				}
			})
		}
		puts.Wait()
	}
}
