package interop

// The leases and locks of a read replica's clients.

import (
	"bytes"
	"encoding/binary"
	"io"
	"net/http"
	"slices"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A distant replica loses leases if it has to renew them singly. So its source must accept a batch of renewals, even if
// the leader does not. The test sends the request of a replica to a follower, and to a replica of that follower.
func TestReplicaRenewsInBatchesUnderAnyLeader(t *testing.T) {
	t.Parallel()
	for _, leader := range []string{"etch", "etcd"} {
		t.Run(leader, func(t *testing.T) {
			t.Parallel()
			c := runMixedSources(t, []string{leader, "etch"}, sourceFlags...)
			c.lead(t, 0)
			leases := pb.NewLeaseClient(dial(t, c.members[0]))
			for id := range int64(3) {
				ok[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(timeout(), grant(id+1, 601+id)))
			}
			ids := ok[[]byte](t)(binary.Append(nil, binary.BigEndian, slices.Repeat([]int64{1, 2, 3}, 20)))
			want := ok[[]byte](t)(binary.Append(nil, binary.BigEndian, slices.Repeat([]int64{601, 602, 603}, 20)))
			for _, source := range []string{c.peers[1], startReplica(t, "parent", c.peers[1:]).feed} {
				until(t, source+" renews the whole batch", holds(func() bool {
					request := ok[*http.Request](t)(http.NewRequestWithContext(timeout(), "POST", source+"/etch/leases/renew", bytes.NewReader(ids)))
					request.Header.Set("X-Etch-Relay", "1")
					response := ok[*http.Response](t)(http.DefaultClient.Do(request))
					defer response.Body.Close()
					return bytes.Equal(ok[[]byte](t)(io.ReadAll(response.Body)), want)
				}))
			}
		})
	}
}

func TestReplicaRestartKeepsLeasesLocksAndWatches(t *testing.T) {
	t.Parallel()
	// The replica takes over the request timeout of 105 s, so a stop that waits for the second Lock call fails the test.
	c := runSources(t, 1, "--election-timeout=50000")
	r := startReplica(t, "r", c.peers)
	voter, client, locks := c.client(t), newClient(t, r.Server), v3lockpb.NewLockClient(dial(t, r.Server))
	request := func() *v3lockpb.LockRequest {
		return &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 600)).ID)}
	}
	queue := func() *clientv3.GetResponse {
		return ok[*clientv3.GetResponse](t)(voter.Get(timeout(), "lock/", clientv3.WithPrefix()))
	}
	holder, waiter, ended := request(), request(), make(chan error, 1)
	held := ok[*v3lockpb.LockResponse](t)(locks.Lock(timeout(), holder))
	go func() {
		_, err := locks.Lock(t.Context(), waiter)
		ended <- err
	}()
	until(t, "the second client waits", holds(func() bool { return queue().Count == 2 }))
	events := client.Watch(timeout(), "key", clientv3.WithCreatedNotify())
	<-events

	r.Stop(t, syscall.SIGTERM)
	if err := <-ended; status.Code(err) != codes.Unavailable {
		t.Errorf("the waiting call: %v", err)
	}
	if keys := queue().Kvs; len(keys) != 1 || !bytes.Equal(keys[0].Key, held.Key) {
		t.Errorf("the queue must have only the holder: %v", keys)
	}
	revision := putValue(t, voter, "key", "meanwhile")
	r.Start(t)
	if got := <-events; len(got.Events) != 1 || got.Events[0].Kv.ModRevision != revision {
		t.Errorf("the watch: %v, %v", got, got.Err())
	}
	for _, lease := range []int64{holder.Lease, waiter.Lease} {
		ok[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(timeout(), clientv3.LeaseID(lease)))
	}
}
