package cluster

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// TestDowngradeCancelNeedsTheQuorum: a member that cannot ask a leader may not know of the downgrade, and so must not
// report that it has canceled it.
func TestDowngradeCancelNeedsTheQuorum(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	maintenance := pb.NewMaintenanceClient(harness.Dial(t, c.Members[0]))
	cancelDowngrade := func(limit time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		defer cancel()
		_, err := maintenance.Downgrade(ctx, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
		return err
	}
	harness.Until(t, "a cancellation with a quorum", func() error { return cancelDowngrade(harness.Patience) })
	c.Members[1].Pause(t)
	if cancelDowngrade(500*time.Millisecond) == nil {
		t.Error("the member reports success from its own table")
	}
}
