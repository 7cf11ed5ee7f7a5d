package api

// Unusual encodings through the gRPC proxy.

import (
	"fmt"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// etcd 3.6 itself answers such a read with all later keys. Its proxy encodes requests again, and so does ours.
func TestProxyDropsAnEmptyRangeEnd(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, harness.OldEtcd(t, "3.6"))
	side := &harness.Side{Server: s, Conn: harness.DialAt(t, harness.StartGrpcProxy(t, "--endpoints", s.Endpoint()).Addr)}
	side.Must(t, "", "KV/Put", harness.Put("a", "asked for"))
	side.Must(t, "", "KV/Put", harness.Put("b", "not asked for"))
	read := harness.Join(harness.Field(1, "a"), harness.Field(2, ""))
	for name, body := range map[string][]byte{"KV/Range": read, "KV/Txn": harness.InField(2, harness.InField(1, read))} {
		got := side.Raw(harness.Services+name, body)
		if strings.Count(got, fmt.Sprintf("%x", "asked for")) != 1 {
			t.Errorf("%s: %s", name, got)
		}
	}
}
