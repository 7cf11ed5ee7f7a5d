package interop

// A compaction passes watchers that have had no event.

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A watcher that has asked for progress learns a revision from which it can resume. Other watchers get nothing, as in etcd.
func TestCompactionNotifiesWatchersThatAsked(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	writer := c.client(t)
	clients := map[string]*clientv3.Client{
		"member":  c.client(t),
		"replica": newClient(t, startReplica(t, "r", c.peers).Server),
		"proxy":   startGrpcProxy(t, "--endpoints", c.members[0].Endpoint()).client(t),
	}
	asking, plain := map[string]clientv3.WatchChan{}, map[string]clientv3.WatchChan{}
	for name, client := range clients {
		asking[name] = client.Watch(t.Context(), "quiet", clientv3.WithCreatedNotify(), clientv3.WithProgressNotify())
		plain[name] = client.Watch(t.Context(), "quiet", clientv3.WithCreatedNotify())
		next(t, asking[name])
		next(t, plain[name])
	}
	for range 2 {
		putValue(t, writer, "other", "")
		compacted := putValue(t, writer, "other", "")
		ok[*clientv3.CompactResponse](t)(writer.Compact(timeout(), compacted))
		for name := range clients {
			if got := next(t, asking[name]); !got.IsProgressNotify() || got.Header.Revision != compacted {
				t.Errorf("%s: after a compaction at %d: %+v", name, compacted, got)
			}
		}
	}
	putValue(t, writer, "quiet", "")
	for name := range clients {
		for _, watch := range []clientv3.WatchChan{asking[name], plain[name]} {
			if got := next(t, watch); len(got.Events) != 1 {
				t.Errorf("%s: a needless response: %+v", name, got)
			}
		}
	}
}
