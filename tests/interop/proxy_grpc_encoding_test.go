package interop

// Unusual encodings through the gRPC proxy.

import (
	"fmt"
	"strings"
	"testing"
)

// etcd 3.6 itself answers such a read with all later keys. Its proxy encodes requests again, and so does ours.
func TestProxyDropsAnEmptyRangeEnd(t *testing.T) {
	t.Parallel()
	s := startServer(t, oldEtcd(t, "3.6"))
	side := &Side{Server: s, Conn: dialAt(t, startGrpcProxy(t, "--endpoints", s.Endpoint()).addr)}
	side.must(t, "", "KV/Put", put("a", "asked for"))
	side.must(t, "", "KV/Put", put("b", "not asked for"))
	read := join(field(1, "a"), field(2, ""))
	for name, body := range map[string][]byte{"KV/Range": read, "KV/Txn": inField(2, inField(1, read))} {
		got := side.raw(services+name, body)
		if strings.Count(got, fmt.Sprintf("%x", "asked for")) != 1 {
			t.Errorf("%s: %s", name, got)
		}
	}
}
