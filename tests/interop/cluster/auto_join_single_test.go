package cluster

// A single server with --auto-join, as the installation guide sets it up.

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// TestSingleServerReportsNoRepair: without a second member, damage is not repaired, so EtchDataRepaired must not fire.
func TestSingleServerReportsNoRepair(t *testing.T) {
	t.Parallel()
	s := harness.RunAutoCluster(t, 1, "--scrub-interval=1s").Members[0]
	harness.PutPrecious(t, harness.NewClient(t, s))
	harness.SpoilPrecious(t, s, false)
	harness.MetricIs(t, s, `etch_join_state{state="damaged"}`, "1")
	harness.MetricIs(t, s, "etch_integrity_damaged", "1")
	if repairs := s.MetricSum(t, "etch_integrity_repairs_total"); repairs != 0 {
		t.Errorf("%v repairs are reported", repairs)
	}
}

// TestSingleServerServesOnceItIsReady: a client that has waited for /readyz has no other endpoint to try.
func TestSingleServerServesOnceItIsReady(t *testing.T) {
	t.Parallel()
	metrics := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	s := harness.RunAutoCluster(t, 1, "--listen-metrics-urls="+metrics).Members[0]
	client := http.Client{Timeout: harness.Patience, Transport: &http.Transport{DisableKeepAlives: true}}
	check := func(response *http.Response, err error) error {
		if err == nil && response.Body.Close() == nil && response.StatusCode != http.StatusOK {
			return fmt.Errorf("status %d", response.StatusCode)
		}
		return err
	}
	for range 5 {
		s.Stop(t, syscall.SIGKILL)
		s.Launch(t)
		// A pause would hide the moment at which only the metrics port is open.
		harness.Fine(t, harness.RepeatFor(harness.Patience, 0, func() error { return check(client.Get(metrics + "/readyz")) }))
		harness.Fine(t, check(client.Post("http://"+s.OwnEndpoint()+"/v3/kv/put", "application/json", strings.NewReader(`{"key":"YQ=="}`))))
	}
}
