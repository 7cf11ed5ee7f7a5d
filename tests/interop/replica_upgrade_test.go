package interop

// A rolling upgrade of a cluster with read replicas, from the release in ETCH_RELEASED_BIN.

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Each set-up is one that the manual of the earlier release describes, and keeps its flags during the upgrade.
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
		{"two CAs", slices.Concat(member, clients.mutual(clients.sign(t, "server", nil))), false},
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
	c := newCluster(t, released, sourceFlags...)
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
	load.end(t, replicas)
	(&cluster{members: order}).agree(t)
}

// Each link of the chain joins two releases. A burst of many windows ends only if each source confirms all proposals.
func TestReplicasOfTwoReleasesForwardABurst(t *testing.T) {
	if programs[releasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	c := runCluster(t, []string{releasedEtch}, sourceFlags...)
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
