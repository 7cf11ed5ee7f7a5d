package interop

// The alerting rules of the archive, on the metrics that real faults give.

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// archiveAlertsAre waits until promtool finds exactly these alerts of the archive, if the metrics stay as they are for 3 h.
// One that ends in "?" may or may not fire.
func archiveAlertsAre(t *testing.T, members []*Server, alerts ...string) {
	t.Helper()
	promtool, err := exec.LookPath("promtool")
	if err != nil {
		t.Skip("NOT CHECKED: there is no promtool")
	}
	path, rules := filepath.Join(t.TempDir(), "test.yaml"), ok[string](t)(filepath.Abs("../../docs/monitoring/alerts.yaml"))
	samples, selector := []string{}, `alertname=~"EtchArchive.*", alertstate="firing"`
	for _, alert := range alerts {
		if name, isOptional := strings.CutSuffix(alert, "?"); isOptional {
			selector += `, alertname!="EtchArchive` + name + `"`
			continue
		}
		samples = append(samples, fmt.Sprintf(`{labels: '{alertname="EtchArchive%s"}', value: 1}`, alert))
	}
	until(t, fmt.Sprint("the alerts are ", alerts), func() error {
		text := fmt.Sprintf("rule_files: [%q]\nevaluation_interval: 1h\ntests:\n- interval: 1h\n  input_series:\n", rules)
		for i, s := range members {
			_, values := (&Side{Server: s}).families(t)
			for name, value := range values {
				if strings.HasPrefix(name, "etch_archive_") && !strings.Contains(name, "{") || name == "etcd_server_has_leader" {
					number := ok[float64](t)(strconv.ParseFloat(value, 64))
					text += fmt.Sprintf("  - {series: '%s{job=\"etch\", instance=\"%d\"}', values: %.0f+0x3}\n", name, i, number)
				}
			}
		}
		text += fmt.Sprintf("  promql_expr_test:\n  - {expr: '%s', eval_time: 3h, exp_samples: [%s]}\n",
			"group by (alertname) (ALERTS{"+selector+"})", strings.Join(samples, ", "))
		fine(t, os.WriteFile(path, []byte(text), 0o600))
		if out, err := exec.Command(promtool, "test", "rules", path).CombinedOutput(); err != nil {
			time.Sleep(time.Second)
			return fmt.Errorf("%s\n%s\n%s", out, text, members[0].Log.Tail())
		}
		return nil
	})
}

// TestArchiveAlertsOfAnOldHole: the hole is reported until the segment is back.
func TestArchiveAlertsOfAnOldHole(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := writeSegments(t, a, "--archive-verify-interval=1s")
	segments, aside := a.objects(t, "*/log/*/*"), filepath.Join(t.TempDir(), "segment")
	revision := putAll(t, newClient(t, s), "key=last")
	a.await(t, "a trial beyond them", func(l archivedTimeline) bool { return l.Good.Revision == revision })
	archiveAlertsAre(t, []*Server{s})
	lost := segments[len(segments)-2]
	fine(t, os.Rename(lost, aside))
	archiveAlertsAre(t, []*Server{s}, "Hole", "TrialFailed")
	a.prints(t, "list", "FAILED", "not all moments from rev:")
	a.refuses(t, "verify", "not all moments from rev:")
	a.restore(t, "latest")
	fine(t, os.Rename(aside, lost))
	archiveAlertsAre(t, []*Server{s}, "TrialFailed")
}

// TestArchiveAlertsOfAVanishedTimeline: the loss of its description costs nothing. After that of all objects, an idle
// member makes a new backup.
func TestArchiveAlertsOfAVanishedTimeline(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := writeSegments(t, a, "--archive-base-interval=1s")
	a.await(t, "a last base", func(l archivedTimeline) bool { return l.Trial != nil && l.Bases[len(l.Bases)-1].Revision == 5 })
	description := a.dir + "/timelines/00000001"
	renew(t, description, []byte(strings.Replace(string(ok[[]byte](t)(os.ReadFile(description))), "true", "false", 1)))
	a.restore(t, "rev:3")
	fine(t, os.Remove(description))
	a.restore(t, "rev:3")
	archiveAlertsAre(t, []*Server{s})

	fine(t, os.Rename(a.dir+"/00000001", t.TempDir()+"/gone"))
	// A new base can bring the timeline back before the member begins another.
	archiveAlertsAre(t, []*Server{s}, "Gap?", "Hole", "TrialFailed")
	if keys := keysInSnapshot(t, a.restore(t, "latest")); keys["key"] != "5" {
		t.Errorf("the archive has %v", keys)
	}
}

// TestArchiveAlertsOfASlowFollower: the only member with the archive uploads all that it has, but falls behind.
func TestArchiveAlertsOfASlowFollower(t *testing.T) {
	t.Parallel()
	a, c := archiveInDirectory(t), newCluster(t, []string{"etch", "etch", "etch"}, "--election-timeout=3000")
	links, slow := c.relayPeers(t), c.members[2]
	slow.Env = a.variables()
	c.start(t)
	c.lead(t, 0)
	a.reaches(t, 1)
	links.slowMember.Store(c.id(t, 2))
	links.rate.Store(100_000)
	client := newClient(t, c.members[0])
	for range 80 {
		fine(t, putWithin(client, patience, "key", strings.Repeat("x", 100_000)))
	}
	archiveAlertsAre(t, c.members, "Lag")
	links.rate.Store(0)
	archiveAlertsAre(t, c.members)
}

// archiveAlertsOfTheStore: it refuses deletes, and then answers nothing, which holds up the archive's threads.
func archiveAlertsOfTheStore(t *testing.T, a archive) {
	front := a.putBehindFront(t)
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete || r.URL.Query().Has("delete") {
			w.WriteHeader(http.StatusForbidden)
		} else {
			front.store.ServeHTTP(w, r)
		}
	})
	s := a.startServer(t, "--archive-base-interval=1s", "--archive-retention=1s", "--archive-verify-interval=0")
	metricIsPositive(t, s, `etch_archive_errors_total{operation="prune"}`)
	archiveAlertsAre(t, []*Server{s}, "NotPruned")
	front.serve(front.hang)
	putAll(t, newClient(t, s), "a=1")
	archiveAlertsAre(t, []*Server{s}, "Lag", "NotPruned")
	s.Stop(t, syscall.SIGKILL)
}
