package cluster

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

	"etch.test/interop/harness"
)

// A distant replica loses leases if it has to renew them singly. So its source must accept a batch of renewals, even if
// the leader does not. The test sends the request of a replica to a follower, and to a replica of that follower.
func TestReplicaRenewsInBatchesUnderAnyLeader(t *testing.T) {
	t.Parallel()
	for _, leader := range []string{"etch", "etcd"} {
		t.Run(leader, func(t *testing.T) {
			t.Parallel()
			c := harness.RunMixedSources(t, []string{leader, "etch"}, harness.SourceFlags...)
			c.Lead(t, 0)
			leases := pb.NewLeaseClient(harness.Dial(t, c.Members[0]))
			for id := range int64(3) {
				harness.OK[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(harness.Timeout(), harness.Grant(id+1, 601+id)))
			}
			ids := harness.OK[[]byte](t)(binary.Append(nil, binary.BigEndian, slices.Repeat([]int64{1, 2, 3}, 20)))
			want := harness.OK[[]byte](t)(binary.Append(nil, binary.BigEndian, slices.Repeat([]int64{601, 602, 603}, 20)))
			for _, source := range []string{c.Peers[1], harness.StartReplica(t, "parent", c.Peers[1:]).Feed} {
				harness.Until(t, source+" renews the whole batch", harness.Holds(func() bool {
					request := harness.OK[*http.Request](t)(http.NewRequestWithContext(harness.Timeout(), "POST", source+"/etch/leases/renew", bytes.NewReader(ids)))
					request.Header.Set("X-Etch-Relay", "1")
					response := harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
					defer response.Body.Close()
					return bytes.Equal(harness.OK[[]byte](t)(io.ReadAll(response.Body)), want)
				}))
			}
		})
	}
}

func TestReplicaRestartKeepsLeasesLocksAndWatches(t *testing.T) {
	t.Parallel()
	// The replica takes over the request timeout of 105 s, so a stop that waits for the second Lock call fails the test.
	c := harness.RunSources(t, 1, "--election-timeout=50000")
	r := harness.StartReplica(t, "r", c.Peers)
	voter, client, locks := c.Client(t), harness.NewClient(t, r.Server), v3lockpb.NewLockClient(harness.Dial(t, r.Server))
	request := func() *v3lockpb.LockRequest {
		return &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 600)).ID)}
	}
	queue := func() *clientv3.GetResponse {
		return harness.OK[*clientv3.GetResponse](t)(voter.Get(harness.Timeout(), "lock/", clientv3.WithPrefix()))
	}
	holder, waiter, ended := request(), request(), make(chan error, 1)
	held := harness.OK[*v3lockpb.LockResponse](t)(locks.Lock(harness.Timeout(), holder))
	go func() {
		_, err := locks.Lock(t.Context(), waiter)
		ended <- err
	}()
	harness.Until(t, "the second client waits", harness.Holds(func() bool { return queue().Count == 2 }))
	events := client.Watch(harness.Timeout(), "key", clientv3.WithCreatedNotify())
	<-events

	r.Stop(t, syscall.SIGTERM)
	if err := <-ended; status.Code(err) != codes.Unavailable {
		t.Errorf("the waiting call: %v", err)
	}
	if keys := queue().Kvs; len(keys) != 1 || !bytes.Equal(keys[0].Key, held.Key) {
		t.Errorf("the queue must have only the holder: %v", keys)
	}
	revision := harness.PutValue(t, voter, "key", "meanwhile")
	r.Start(t)
	if got := <-events; len(got.Events) != 1 || got.Events[0].Kv.ModRevision != revision {
		t.Errorf("the watch: %v, %v", got, got.Err())
	}
	for _, lease := range []int64{holder.Lease, waiter.Lease} {
		harness.OK[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(harness.Timeout(), clientv3.LeaseID(lease)))
	}
}
