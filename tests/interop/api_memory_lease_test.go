package interop

// The memory limit against leases with many keys, which are all deleted in one revision.

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestMemoryLimitForLeases: an expiry cannot be refused, so a lease takes no more keys than there is memory to delete.
func TestMemoryLimitForLeases(t *testing.T) {
	t.Parallel()
	_, c := etch(t, "--memory-limit=1")
	full := ok[*clientv3.LeaseGrantResponse](t)(c.Grant(timeout(), 1000)).ID
	other := ok[*clientv3.LeaseGrantResponse](t)(c.Grant(timeout(), 1000)).ID
	putKeys(t, c, "a/", 10_001, 1, clientv3.WithLease(full))
	put := clientv3.OpPut("b", "", clientv3.WithLease(full))
	for _, err := range doTogether(c, put, inTxn(put), inTxn(put, clientv3.OpGet("c", clientv3.WithPrefix()))) {
		limited(t, err, nearLimit)
	}
	ok[*clientv3.PutResponse](t)(c.Put(timeout(), "b", "", clientv3.WithLease(other)))
	_, err := c.Revoke(timeout(), full)
	limited(t, err, nearLimit)
	ok[*clientv3.DeleteResponse](t)(c.Delete(timeout(), "a/000000"))
	ok[*clientv3.LeaseRevokeResponse](t)(c.Revoke(timeout(), full))
}
