package harness

// Reading metrics, and waiting for their values.

import (
	"bufio"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
)

// Families reads the names and types of the metrics.
func (s *Side) Families(t testing.TB) (types map[string]string, values map[string]string) {
	t.Helper()
	resp := OK[*http.Response](t)(http.Get("http://" + s.Endpoint() + "/metrics"))
	defer resp.Body.Close()
	if ct := resp.Header.Get("Content-Type"); !strings.HasPrefix(ct, "text/plain; version=0.0.4") {
		t.Errorf("%s: metrics come as %q", s.Program, ct)
	}
	types, values = map[string]string{}, map[string]string{}
	for in := bufio.NewScanner(resp.Body); in.Scan(); {
		line := in.Text()
		if f := strings.Fields(line); strings.HasPrefix(line, "# TYPE ") {
			types[f[2]] = f[3]
		} else if !strings.HasPrefix(line, "#") {
			i := strings.LastIndexByte(line, ' ')
			values[line[:i]] = line[i+1:]
		}
	}
	return types, values
}

// Seen waits for a line of the log.
func Seen(t testing.TB, s *Server, line string) {
	t.Helper()
	Logs(t, s.Log, line)
}

// CountsWaiting names what counts requests that had to wait: it depends on the machine and not on the work.
func CountsWaiting(name string) bool {
	return slices.Contains([]string{
		"etcd_server_slow_apply_total", "etcd_server_slow_read_indexes_total", "etcd_server_read_indexes_failed_total",
	}, name)
}

// MetricIsPositive waits until a series is above 0.
func MetricIsPositive(t testing.TB, s *Server, series string) {
	t.Helper()
	Until(t, series, func() error {
		if _, values := (&Side{Server: s}).Families(t); values[series] == "" || values[series] == "0" {
			return fmt.Errorf("it is %q", values[series])
		}
		return nil
	})
}

// MetricIs waits until a series has a value. The empty value stands for no series.
func MetricIs(t testing.TB, s *Server, series, value string) {
	t.Helper()
	Until(t, series, func() error {
		if _, values := (&Side{Server: s}).Families(t); values[series] != value {
			return fmt.Errorf("it is %q, not %q", values[series], value)
		}
		return nil
	})
}
