package interop

// The leases and locks of a read replica's clients.

import (
	"bytes"
	"encoding/binary"
	"io"
	"net/http"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A distant replica loses leases if it has to renew them singly. So its source must accept a batch of renewals, even if
// the leader does not. The test sends the request of a replica to a follower, and to a replica of that follower.
func TestReplicaRenewsInBatchesUnderAnyLeader(t *testing.T) {
	t.Parallel()
	for _, leader := range []string{"etch", "etcd"} {
		t.Run(leader, func(t *testing.T) {
			t.Parallel()
			c := runCluster(t, []string{leader, "etch"}, sourceFlags...)
			c.lead(t, 0)
			leases := pb.NewLeaseClient(dial(t, c.members[0]))
			for id := range int64(3) {
				ok[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(timeout(), grant(id+1, 601+id)))
			}
			ids := ok[[]byte](t)(binary.Append(nil, binary.BigEndian, slices.Repeat([]int64{1, 2, 3}, 20)))
			want := ok[[]byte](t)(binary.Append(nil, binary.BigEndian, slices.Repeat([]int64{601, 602, 603}, 20)))
			for _, source := range []string{c.peers[1], startReplica(t, "parent", c.peers[1:]).feed} {
				eventually(t, source+" renews the whole batch", func() bool {
					request := ok[*http.Request](t)(http.NewRequestWithContext(timeout(), "POST", source+"/etch/leases/renew", bytes.NewReader(ids)))
					request.Header.Set("X-Etch-Relay", "1")
					response := ok[*http.Response](t)(http.DefaultClient.Do(request))
					defer response.Body.Close()
					return bytes.Equal(ok[[]byte](t)(io.ReadAll(response.Body)), want)
				})
			}
		})
	}
}
