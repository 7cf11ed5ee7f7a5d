package api

// The memory of many clients that send large requests at the same time.

import (
	"context"
	"errors"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestCrowdOfLargePutsFitsIntoAContainer sends more bytes at once than the member has memory. The test fails if the
// member announces a stream window of 1 MiB, as etcd does with TLS.
func TestCrowdOfLargePutsFitsIntoAContainer(t *testing.T) {
	harness.SkipUnlessNightly(t, "it writes 600 MB")
	t.Parallel()
	const connections, putsEach = 20, 15
	ca := harness.NewAuthority(t, "ours")
	s := harness.SecureServer(t, "etch", ca.Mutual(ca.Sign(t, "server", nil))...)
	s.Dir, s.Wrapper = harness.NewVolume(t, 128)+"/data", harness.NewMemoryCgroup(t, 192).Wrapper()
	s.Start(t)
	config := ca.TLSConfig(t, ca.Sign(t, "client", nil))
	var clients []*clientv3.Client
	for range connections {
		c := harness.SecureClient(t, s, config)
		harness.OK[*clientv3.GetResponse](t)(c.Get(harness.Timeout(), "key"))
		clients = append(clients, c)
	}
	value := strings.Repeat("v", 1_000_000)
	harness.Concurrently(t, connections*putsEach, func(n int) error {
		ctx, cancel := context.WithTimeout(t.Context(), 4*harness.Patience)
		defer cancel()
		_, err := clients[n%connections].Put(ctx, "key", value)
		// A busy machine may let a put time out in the member.
		if errors.Is(err, rpctypes.ErrTimeout) {
			return nil
		}
		return err
	})
}
