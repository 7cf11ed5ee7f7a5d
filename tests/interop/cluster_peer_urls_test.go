package interop

// Members with two peer URLs, of which the first drops all packets.

import (
	"fmt"
	"net"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// addDeadPeerURL gives a member that has not started a second peer URL, which is silent and sorts first. It returns the
// member's entries for --initial-cluster.
func (c *cluster) addDeadPeerURL(t *testing.T, i int) string {
	port := freePort(t)
	dropConnections(t, net.IPv4(127, 0, 0, 1), port)
	dead, working := fmt.Sprint("http://127.0.0.1:", port), fmt.Sprint("http://127.0.0.2:", c.peerPort(i))
	setFlag(c.members[i], "--listen-peer-urls", working)
	setFlag(c.members[i], "--initial-advertise-peer-urls", dead+","+working)
	return fmt.Sprintf("%s=%s,%[1]s=%[3]s", c.name(i), dead, working)
}

func TestDeadFirstPeerURLLosesNoLease(t *testing.T) {
	t.Parallel()
	for _, program := range plusNightly([]string{"etch"}, "etcd") {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, []string{program, program}, "--unsafe-no-fsync")
			initial := []string{c.addDeadPeerURL(t, 0), c.addDeadPeerURL(t, 1)}
			for _, s := range c.members {
				setFlag(s, "--initial-cluster", strings.Join(initial, ","))
			}
			c.start(t)
			follower := newClient(t, c.members[1-c.leader(t)])
			// A renewal that waits at the dead URL for the request timeout of 7 s is too late.
			lease := ok[*clientv3.LeaseGrantResponse](t)(follower.Grant(timeout(), 6))
			for range 2 {
				ok[*clientv3.LeaseKeepAliveResponse](t)(follower.KeepAliveOnce(timeout(), lease.ID))
			}
			if left := ok[*clientv3.LeaseTimeToLiveResponse](t)(follower.TimeToLive(timeout(), lease.ID)); left.TTL < 0 {
				t.Error("the lease has expired")
			}
		})
	}
}
