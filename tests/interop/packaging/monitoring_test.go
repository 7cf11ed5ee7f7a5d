package packaging

// The alerting rules and the dashboard fit the server's metrics and the manual. tests/monitoring tests when rules fire.

import (
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

func docsFile(t testing.TB, name string) string {
	t.Helper()
	return string(harness.OK[[]byte](t)(os.ReadFile(filepath.Join("..", "..", "docs", name))))
}

// TestMonitoringFiles wants each metric of the alerts and of the dashboard to exist.
func TestMonitoringFiles(t *testing.T) {
	t.Parallel()
	id := harness.NewAuthority(t, "ca").Sign(t, "member", nil)
	types, _ := harness.Connect(t, harness.StartServer(t, "etch", "--peer-cert-file="+id.Cert, "--peer-key-file="+id.Key, "--listen-peer-urls=https://127.0.0.1:0",
		"--archive-url=file://"+t.TempDir(), "--archive-unencrypted")).Families(t)
	metric := regexp.MustCompile(`\b(etcd|etch|grpc_server|process|os)_[a-z0-9_]+`)
	// These need a second member, an alarm, a backup, a limit, an old client certificate or --auto-join.
	conditional := regexp.MustCompile(`^(etcd_network_peer_|etcd_debugging_server_alarms$|etch_backup_|etch_limits_|etch_tls_client_|etch_join_state$)`)
	for _, name := range []string{"alerts.yaml", "dashboard.json"} {
		found := metric.FindAllString(docsFile(t, "monitoring/"+name), -1)
		if len(found) < 10 {
			t.Errorf("%s has only %d metrics", name, len(found))
		}
		for _, full := range found {
			if family := strings.TrimSuffix(strings.TrimSuffix(full, "_bucket"), "_count"); types[family] == "" && !conditional.MatchString(family) {
				t.Errorf("%s uses %s, which etch does not have", name, full)
			}
		}
	}
}

// TestAlertsAreInTheManual wants ten critical alerts, and each alert in the table of its severity.
func TestAlertsAreInTheManual(t *testing.T) {
	t.Parallel()
	critical, warning, _ := strings.Cut(docsFile(t, "reference/alerts.md"), "severity `warning`")
	tables, counts := map[string]string{"critical": critical, "warning": warning}, map[string]int{}
	for _, rule := range strings.Split(docsFile(t, "monitoring/alerts.yaml"), "- alert: ")[1:] {
		name, _, _ := strings.Cut(rule, "\n")
		_, severity, _ := strings.Cut(rule, "{severity: ")
		severity, _, _ = strings.Cut(severity, "}")
		counts[severity]++
		if !strings.Contains(tables[severity], "\n| `"+name+"` |") {
			t.Errorf("%s is not in the table of the severity %q", name, severity)
		}
	}
	if counts["critical"] != 10 {
		t.Errorf("alerts by severity: %v", counts)
	}
}

// TestAlertsJudgeEachCluster wants each aggregation to keep clusters apart, and each alert to fire in a test of
// tests/monitoring. Those tests run beside two healthy clusters, which must have every metric of the rules.
func TestAlertsJudgeEachCluster(t *testing.T) {
	t.Parallel()
	read := func(pattern string) (text string) {
		for _, path := range harness.OK[[]string](t)(filepath.Glob(filepath.Join("..", "monitoring", pattern))) {
			text += string(harness.OK[[]byte](t)(os.ReadFile(path)))
		}
		return text
	}
	rules, tests, healthy := docsFile(t, "monitoring/alerts.yaml"), read("*.yaml"), read("rules/healthy-clusters.yaml")
	for _, aggregation := range regexp.MustCompile(`\b(sum|count|min|max|avg|group)( by \([^)]*\)| ?\()`).FindAllString(rules, -1) {
		if !strings.Contains(aggregation, " by (job, namespace") {
			t.Errorf("%q mixes clusters", aggregation)
		}
	}
	for _, alert := range regexp.MustCompile(`- alert: (\w+)`).FindAllStringSubmatch(rules, -1) {
		if !strings.Contains(tests, `{alertname="`+alert[1]+`"`) {
			t.Errorf("%s fires in no test", alert[1])
		}
	}
	for _, metric := range regexp.MustCompile(`\b(etcd|etch|grpc_server|process)_\w*[a-z]\b`).FindAllString(rules, -1) {
		if !strings.Contains(healthy, "record: "+metric+",") {
			t.Errorf("the healthy clusters lack %s", metric)
		}
	}
}

// TestDashboardShowsOnlyMembers wants each selector to have the variable for jobs, whose "All" must stand for the jobs
// of members and not for any job.
func TestDashboardShowsOnlyMembers(t *testing.T) {
	t.Parallel()
	text := docsFile(t, "monitoring/dashboard.json")
	if !strings.Contains(text, "label_values(etcd_server_has_leader, job)") || strings.Contains(text, "allValue") {
		t.Error("the variable for jobs can match other services")
	}
	metric := regexp.MustCompile(`\b(?:up|(?:etcd|etch|grpc_server|process)_\w+)\b(\{job=~\\"\$job\\")?`)
	for _, query := range regexp.MustCompile(`"expr": .*`).FindAllString(text, -1) {
		for _, selector := range metric.FindAllStringSubmatch(query, -1) {
			if selector[1] == "" {
				t.Errorf("%s selects no job in %s", selector[0], query)
			}
		}
	}
}

// TestCertificateMetrics: the expiry is that of the certificates in use, also after a reload that fails or succeeds.
func TestCertificateMetrics(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	series := func(endpoint, serial, name, usage string) string {
		const format = `etch_tls_certificate_expiry_timestamp_seconds{endpoint=%q,serial=%q,subject="CN=%s",usage=%q}`
		return fmt.Sprintf(format, endpoint, serial, name, usage)
	}
	sign := func(name string, end time.Time) (harness.Identity, string) {
		id := ca.Sign(t, name, func(c *x509.Certificate) { c.NotAfter = end })
		return id, fmt.Sprintf("%X", id.Serial)
	}
	shown := func(end time.Time) string { return strconv.FormatFloat(float64(end.Unix()), 'g', -1, 64) }
	soon, later := time.Now().Add(time.Hour), time.Now().Add(48*time.Hour)
	member, serial := sign("member", soon)
	dialer, dialerSerial := sign("dialer", later)
	s := harness.StartServer(t, "etch", append(ca.Mutual(member),
		"--listen-metrics-urls=https://127.0.0.1:0", "--listen-peer-urls=https://127.0.0.1:0",
		"--peer-cert-file="+member.Cert, "--peer-key-file="+member.Key,
		"--peer-client-cert-file="+dialer.Cert, "--peer-client-key-file="+dialer.Key)...)
	old := series("client", serial, "member", "server")
	harness.MetricIs(t, s, old, shown(soon))
	harness.MetricIs(t, s, series("client", "01", "ca", "ca"), shown(ca.Cert.NotAfter))
	harness.MetricIs(t, s, series("peer", serial, "member", "server"), shown(soon))
	harness.MetricIs(t, s, series("peer", dialerSerial, "dialer", "client"), shown(later))

	const failed = `etch_reload_failed{config="client-tls"}`
	harness.MetricIs(t, s, failed, "0")
	valid := harness.OK[[]byte](t)(os.ReadFile(member.Cert))
	for _, repair := range []func(){
		func() { harness.Renew(t, member.Cert, valid) },
		func() { _, serial = sign("member", later) },
	} {
		harness.Renew(t, member.Cert, []byte("no certificate"))
		harness.MetricIs(t, s, failed, "1")
		harness.MetricIs(t, s, `etch_reload_failed{config="peer-tls"}`, "1")
		harness.MetricIs(t, s, old, shown(soon))
		repair()
		harness.MetricIs(t, s, failed, "0")
	}
	harness.MetricIs(t, s, series("client", serial, "member", "server"), shown(later))
	harness.MetricIs(t, s, old, "")
}

func TestCAFileThatRefusesTheOwnCertificateIsReported(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "old")
	s := harness.StartServer(t, "etch", append(ca.Mutual(ca.Sign(t, "member", nil)), "--listen-metrics-urls=https://127.0.0.1:0")...)
	const untrusted = `etch_tls_own_certificate_untrusted{endpoint="client"}`
	harness.MetricIs(t, s, "etch_cluster_healthy", "1")
	old := harness.OK[[]byte](t)(os.ReadFile(ca.File))
	harness.Renew(t, ca.File, harness.OK[[]byte](t)(os.ReadFile(harness.NewAuthority(t, "new").File)))
	harness.MetricIs(t, s, untrusted, "1")
	harness.Seen(t, s, "no longer accepts the certificate")
	harness.MetricIs(t, s, "etch_cluster_healthy", "0")
	if status, body := harness.HTTPGet(t, "http://"+s.OwnEndpoint()+"/readyz"); status != 200 {
		t.Error(status, body)
	}
	harness.Renew(t, ca.File, old)
	harness.MetricIs(t, s, untrusted, "0")
	harness.MetricIs(t, s, "etch_cluster_healthy", "1")
}

// TestGeneratedCertificatesHaveNoExpiry: nobody verifies or renews them, so they must raise no alert. The CA of the
// clients is verified, and keeps its metric.
func TestGeneratedCertificatesHaveNoExpiry(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--peer-auto-tls", "--listen-peer-urls=https://127.0.0.1:0",
		"--auto-tls", "--listen-metrics-urls=https://127.0.0.1:0", "--trusted-ca-file="+harness.NewAuthority(t, "ca").File)
	_, values := (&harness.Side{Server: s}).Families(t)
	var found []string
	for series := range values {
		if strings.HasPrefix(series, "etch_tls_certificate_expiry_timestamp_seconds{") {
			found = append(found, series)
		}
	}
	if len(found) != 1 || !strings.Contains(found[0], `usage="ca"`) {
		t.Error(found)
	}
}

// TestJSONCountsAsClientTraffic counts in whole keys of 30 kB, because the headers of the responses differ in length.
func TestJSONCountsAsClientTraffic(t *testing.T) {
	t.Parallel()
	key := `"key":"` + strings.Repeat("a", 40_000) + `"`
	for _, program := range []string{"etcd", "etch"} {
		s := harness.StartServer(t, program)
		post := func(path, body string, messages int) {
			client := http.Client{Timeout: harness.Patience}
			response := harness.OK[*http.Response](t)(client.Post("http://"+s.OwnEndpoint()+"/v3/"+path, "application/json", strings.NewReader(body)))
			defer response.Body.Close()
			decoder := json.NewDecoder(response.Body)
			for range messages {
				if err := decoder.Decode(new(any)); err != nil {
					t.Fatal(program, path, err)
				}
			}
		}
		post("kv/put", "{"+key+"}", 1)
		post("kv/range", "{"+key+"}", 1)
		post("watch", `{"create_request":{"start_revision":1,`+key+"}}", 2)
		for way, keys := range map[string]int{"received": 3, "sent": 2} {
			if got := s.MetricSum(t, "etcd_network_client_grpc_"+way+"_bytes_total"); int(got)/30_000 != keys {
				t.Errorf("%s has %s %.0f bytes, want %d keys", program, way, got, keys)
			}
		}
	}
}
