// Package api tests what clients get from a server: the API, TLS, users, limits, client libraries, the gRPC proxy and
// the gateway. TestCarried runs tests of this package again, with a cluster or a proxy in the server's place.
package api

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
