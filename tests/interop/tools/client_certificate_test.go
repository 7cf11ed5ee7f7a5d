package tools

// The warning before the certificate of a client expires.

import (
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// TestClientCertificateNearItsEnd: the status and a metric name the certificate, until the client uses a renewed one.
// A certificate that ends just as soon, but has a short lifetime, is not named.
func TestClientCertificateNearItsEnd(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	ca := harness.NewLastingAuthority(t, "ca", 100*day)
	metricsURL, peerURL := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t)), fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	s := harness.SecureServer(t, "etch", append(ca.Mutual(ca.Sign(t, "server", nil)), "--listen-metrics-urls="+metricsURL,
		"--listen-peer-urls="+peerURL, "--initial-advertise-peer-urls="+peerURL, "--initial-cluster=default="+peerURL)...)
	s.Start(t)
	connect := func(name string, age, left time.Duration) io.Closer {
		id := ca.Sign(t, name, func(c *x509.Certificate) { c.NotBefore, c.NotAfter = time.Now().Add(-age), time.Now().Add(left) })
		client := harness.SecureClient(t, s, ca.TLSConfig(t, id))
		harness.PutAll(t, client, "key=value")
		return client
	}
	await := func(count int) {
		t.Helper()
		harness.Until(t, fmt.Sprint(count, " warnings"), func() error {
			response := harness.OK[*http.Response](t)(http.Get(metricsURL + "/metrics"))
			defer response.Body.Close()
			metrics := string(harness.OK[[]byte](t)(io.ReadAll(response.Body)))
			const series = "etch_tls_client_certificate_expiry_timestamp_seconds{"
			if strings.Count(metrics, series) != count || strings.Count(metrics, series+`subject="CN=shop"}`) != count {
				return fmt.Errorf("the metric has %d series", strings.Count(metrics, series))
			}
			status, errs, code := harness.ClusterCommand(t, "status", "--peer-url="+peerURL)
			if code != 0 || strings.Count(status, "client certificate") != count || strings.Count(status, "CN=shop expires within a day") != count {
				return fmt.Errorf("exit status %d:\n%s%s", code, status, errs)
			}
			return nil
		})
	}
	connect("daily", time.Hour, 23*time.Hour)
	old := connect("shop", 89*day, 23*time.Hour)
	await(1)
	old.Close()
	connect("shop", time.Hour, 90*day)
	await(0)
}
