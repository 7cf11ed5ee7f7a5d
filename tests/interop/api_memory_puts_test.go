package interop

// The memory of many clients that send large requests at the same time.

import (
	"context"
	"errors"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestCrowdOfLargePutsFitsIntoAContainer sends more bytes at once than the member has memory. The test fails if the
// member announces a stream window of 1 MiB, as etcd does with TLS.
func TestCrowdOfLargePutsFitsIntoAContainer(t *testing.T) {
	skipUnlessNightly(t, "it writes 600 MB")
	t.Parallel()
	const connections, putsEach = 20, 15
	ca := newAuthority(t, "ours")
	s := secureServer(t, "etch", ca.mutual(ca.sign(t, "server", nil))...)
	s.Dir, s.Wrapper = newVolume(t, 128)+"/data", newMemoryCgroup(t, 192).wrapper()
	s.Start(t)
	config := ca.tlsConfig(t, ca.sign(t, "client", nil))
	var clients []*clientv3.Client
	for range connections {
		c := secureClient(t, s, config)
		ok[*clientv3.GetResponse](t)(c.Get(timeout(), "key"))
		clients = append(clients, c)
	}
	value := strings.Repeat("v", 1_000_000)
	concurrently(t, connections*putsEach, func(n int) error {
		ctx, cancel := context.WithTimeout(t.Context(), 4*patience)
		defer cancel()
		_, err := clients[n%connections].Put(ctx, "key", value)
		// A busy machine may let a put time out in the member.
		if errors.Is(err, rpctypes.ErrTimeout) {
			return nil
		}
		return err
	})
}
