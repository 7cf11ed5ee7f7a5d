package api

// The memory limit against leases with many keys, which are all deleted in one revision.

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestMemoryLimitForLeases: an expiry cannot be refused, so a lease takes no more keys than there is memory to delete.
func TestMemoryLimitForLeases(t *testing.T) {
	t.Parallel()
	_, c := harness.Etch(t, "--memory-limit=1")
	full := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(harness.Timeout(), 1000)).ID
	other := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(harness.Timeout(), 1000)).ID
	harness.PutKeys(t, c, "a/", 10_001, 1, clientv3.WithLease(full))
	put := clientv3.OpPut("b", "", clientv3.WithLease(full))
	for _, err := range doTogether(c, put, inTxn(put), inTxn(put, clientv3.OpGet("c", clientv3.WithPrefix()))) {
		harness.Limited(t, err, nearLimit)
	}
	harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "b", "", clientv3.WithLease(other)))
	_, err := c.Revoke(harness.Timeout(), full)
	harness.Limited(t, err, nearLimit)
	harness.OK[*clientv3.DeleteResponse](t)(c.Delete(harness.Timeout(), "a/000000"))
	harness.OK[*clientv3.LeaseRevokeResponse](t)(c.Revoke(harness.Timeout(), full))
}
