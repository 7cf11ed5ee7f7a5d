package storage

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

	"etch.test/interop/harness"
)

// archiveAlertsAre waits until promtool finds exactly these alerts of the archive, if the metrics stay as they are for 3 h.
// One that ends in "?" may or may not fire.
func archiveAlertsAre(t *testing.T, members []*harness.Server, alerts ...string) {
	t.Helper()
	promtool, err := exec.LookPath("promtool")
	if err != nil {
		t.Skip("NOT CHECKED: there is no promtool")
	}
	path, rules := filepath.Join(t.TempDir(), "test.yaml"), harness.OK[string](t)(filepath.Abs("../../docs/monitoring/alerts.yaml"))
	samples, selector := []string{}, `alertname=~"EtchArchive.*", alertstate="firing"`
	for _, alert := range alerts {
		if name, isOptional := strings.CutSuffix(alert, "?"); isOptional {
			selector += `, alertname!="EtchArchive` + name + `"`
			continue
		}
		samples = append(samples, fmt.Sprintf(`{labels: '{alertname="EtchArchive%s"}', value: 1}`, alert))
	}
	harness.Until(t, fmt.Sprint("the alerts are ", alerts), func() error {
		text := fmt.Sprintf("rule_files: [%q]\nevaluation_interval: 1h\ntests:\n- interval: 1h\n  input_series:\n", rules)
		for i, s := range members {
			_, values := (&harness.Side{Server: s}).Families(t)
			for name, value := range values {
				if strings.HasPrefix(name, "etch_archive_") && !strings.Contains(name, "{") || name == "etcd_server_has_leader" {
					number := harness.OK[float64](t)(strconv.ParseFloat(value, 64))
					text += fmt.Sprintf("  - {series: '%s{job=\"etch\", instance=\"%d\"}', values: %.0f+0x3}\n", name, i, number)
				}
			}
		}
		text += fmt.Sprintf("  promql_expr_test:\n  - {expr: '%s', eval_time: 3h, exp_samples: [%s]}\n",
			"group by (alertname) (ALERTS{"+selector+"})", strings.Join(samples, ", "))
		harness.Fine(t, os.WriteFile(path, []byte(text), 0o600))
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
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-verify-interval=1s")
	segments, aside := a.Objects(t, "*/log/*/*"), filepath.Join(t.TempDir(), "segment")
	revision := harness.PutAll(t, harness.NewClient(t, s), "key=last")
	a.Await(t, "a trial beyond them", func(l harness.ArchivedTimeline) bool { return l.Good.Revision == revision })
	archiveAlertsAre(t, []*harness.Server{s})
	lost := segments[len(segments)-2]
	harness.Fine(t, os.Rename(lost, aside))
	archiveAlertsAre(t, []*harness.Server{s}, "Hole", "TrialFailed")
	a.Prints(t, "list", "FAILED", "not all moments from rev:")
	a.Refuses(t, "verify", "not all moments from rev:")
	a.Restore(t, "latest")
	harness.Fine(t, os.Rename(aside, lost))
	archiveAlertsAre(t, []*harness.Server{s}, "TrialFailed")
}

// TestArchiveAlertsOfAVanishedTimeline: the loss of its description costs nothing. After that of all objects, an idle
// member makes a new backup.
func TestArchiveAlertsOfAVanishedTimeline(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-base-interval=1s")
	a.Await(t, "a last base", func(l harness.ArchivedTimeline) bool { return l.Trial != nil && l.Bases[len(l.Bases)-1].Revision == 5 })
	description := a.Dir + "/timelines/00000001"
	harness.Renew(t, description, []byte(strings.Replace(string(harness.OK[[]byte](t)(os.ReadFile(description))), "true", "false", 1)))
	a.Restore(t, "rev:3")
	harness.Fine(t, os.Remove(description))
	a.Restore(t, "rev:3")
	archiveAlertsAre(t, []*harness.Server{s})

	harness.Fine(t, os.Rename(a.Dir+"/00000001", t.TempDir()+"/gone"))
	// A new base can bring the timeline back before the member begins another.
	archiveAlertsAre(t, []*harness.Server{s}, "Gap?", "Hole", "TrialFailed")
	if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest")); keys["key"] != "5" {
		t.Errorf("the archive has %v", keys)
	}
}

// TestArchiveAlertsOfASlowFollower: the only member with the archive uploads all that it has, but falls behind.
func TestArchiveAlertsOfASlowFollower(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewCluster(t, []string{"etch", "etch", "etch"}, "--election-timeout=3000")
	links, slow := c.RelayPeers(t), c.Members[2]
	slow.Env = a.Variables()
	c.Start(t)
	c.Lead(t, 0)
	a.Reaches(t, 1)
	links.SlowMember.Store(c.ID(t, 2))
	links.Rate.Store(100_000)
	client := harness.NewClient(t, c.Members[0])
	for range 80 {
		harness.Fine(t, harness.PutWithin(client, harness.Patience, "key", strings.Repeat("x", 100_000)))
	}
	archiveAlertsAre(t, c.Members, "Lag")
	links.Rate.Store(0)
	archiveAlertsAre(t, c.Members)
}

// archiveAlertsOfTheStore: it refuses deletes, and then answers nothing, which holds up the archive's threads.
func archiveAlertsOfTheStore(t *testing.T, a harness.Archive) {
	front := putBehindFront(&a, t)
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete || r.URL.Query().Has("delete") {
			w.WriteHeader(http.StatusForbidden)
		} else {
			front.store.ServeHTTP(w, r)
		}
	})
	s := a.StartServer(t, "--archive-base-interval=1s", "--archive-retention=1s", "--archive-verify-interval=0")
	harness.MetricIsPositive(t, s, `etch_archive_errors_total{operation="prune"}`)
	archiveAlertsAre(t, []*harness.Server{s}, "NotPruned")
	front.serve(front.hang)
	harness.PutAll(t, harness.NewClient(t, s), "a=1")
	archiveAlertsAre(t, []*harness.Server{s}, "Lag", "NotPruned")
	s.Stop(t, syscall.SIGKILL)
}
