package cluster

// Members with two peer URLs, of which the first drops all packets.

import (
	"fmt"
	"net"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// addDeadPeerURL gives a member that has not started a second peer URL, which is silent and sorts first. It returns the
// member's entries for --initial-cluster.
func addDeadPeerURL(c *harness.Cluster, t *testing.T, i int) string {
	port := harness.FreePort(t)
	dropConnections(t, net.IPv4(127, 0, 0, 1), port)
	dead, working := fmt.Sprint("http://127.0.0.1:", port), fmt.Sprint("http://127.0.0.2:", peerPort(c, i))
	setFlag(c.Members[i], "--listen-peer-urls", working)
	setFlag(c.Members[i], "--initial-advertise-peer-urls", dead+","+working)
	return fmt.Sprintf("%s=%s,%[1]s=%[3]s", c.Name(i), dead, working)
}

func TestDeadFirstPeerURLLosesNoLease(t *testing.T) {
	t.Parallel()
	for _, program := range harness.PlusNightly([]string{"etch"}, "etcd") {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := harness.NewCluster(t, []string{program, program}, "--unsafe-no-fsync")
			initial := []string{addDeadPeerURL(c, t, 0), addDeadPeerURL(c, t, 1)}
			for _, s := range c.Members {
				setFlag(s, "--initial-cluster", strings.Join(initial, ","))
			}
			c.Start(t)
			follower := harness.NewClient(t, c.Members[1-c.Leader(t)])
			// A renewal that waits at the dead URL for the request timeout of 7 s is too late.
			lease := harness.OK[*clientv3.LeaseGrantResponse](t)(follower.Grant(harness.Timeout(), 6))
			for range 2 {
				harness.OK[*clientv3.LeaseKeepAliveResponse](t)(follower.KeepAliveOnce(harness.Timeout(), lease.ID))
			}
			if left := harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(follower.TimeToLive(harness.Timeout(), lease.ID)); left.TTL < 0 {
				t.Error("the lease has expired")
			}
		})
	}
}
