package api

// A compaction passes watchers that have had no event.

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// A watcher that has asked for progress learns a revision from which it can resume. Other watchers get nothing, as in etcd.
func TestCompactionNotifiesWatchersThatAsked(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	writer := c.Client(t)
	clients := map[string]*clientv3.Client{
		"member":  c.Client(t),
		"replica": harness.NewClient(t, harness.StartReplica(t, "r", c.Peers).Server),
		"proxy":   harness.StartGrpcProxy(t, "--endpoints", c.Members[0].Endpoint()).Client(t),
	}
	asking, plain := map[string]clientv3.WatchChan{}, map[string]clientv3.WatchChan{}
	for name, client := range clients {
		asking[name] = client.Watch(t.Context(), "quiet", clientv3.WithCreatedNotify(), clientv3.WithProgressNotify())
		plain[name] = client.Watch(t.Context(), "quiet", clientv3.WithCreatedNotify())
		harness.Next(t, asking[name])
		harness.Next(t, plain[name])
	}
	for range 2 {
		harness.PutValue(t, writer, "other", "")
		compacted := harness.PutValue(t, writer, "other", "")
		harness.OK[*clientv3.CompactResponse](t)(writer.Compact(harness.Timeout(), compacted))
		for name := range clients {
			if got := harness.Next(t, asking[name]); !got.IsProgressNotify() || got.Header.Revision != compacted {
				t.Errorf("%s: after a compaction at %d: %+v", name, compacted, got)
			}
		}
	}
	harness.PutValue(t, writer, "quiet", "")
	for name := range clients {
		for _, watch := range []clientv3.WatchChan{asking[name], plain[name]} {
			if got := harness.Next(t, watch); len(got.Events) != 1 {
				t.Errorf("%s: a needless response: %+v", name, got)
			}
		}
	}
}
