package load

// The samples of the endurance test, and the rule that decides whether a resource keeps growing.

import (
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// resourceKind is a quantity that must stay level.
type resourceKind struct {
	title string
	// noise is the largest rise from one quarter of the run to the next that does not count as growth.
	noise int
}

var (
	memoryMappings  = resourceKind{"memory mappings", 8}
	openDescriptors = resourceKind{"descriptors", 2}
	runningThreads  = resourceKind{"threads", 1}
	metricSeries    = resourceKind{"metric series", 8}
	openWatchers    = resourceKind{"watchers", 3}
	dataFiles       = resourceKind{"files", 1}
	archiveObjects  = resourceKind{"objects", 30}
	// The WAL grows in steps of 64 MB up to --max-wals, so only the number of its files counts.
	storedSize = resourceKind{"size without WAL, KiB", 1024}
)

// anonymousMemory has a higher threshold in a short run, where memory still rises by some MiB after the first quarter.
func anonymousMemory(length time.Duration) resourceKind {
	kind := resourceKind{"anonymous memory, KiB", 512}
	if length < 2*time.Hour {
		kind.noise = 3072
	}
	return kind
}

// resourceHistory has one sample of a resource for each round.
type resourceHistory struct {
	owner  string
	kind   resourceKind
	values []int
}

// levels returns the median of each quarter of the run but the first, which is the warm-up. It needs four samples.
func (h resourceHistory) levels() (levels [3]int) {
	for i := range levels {
		quarter := slices.Sorted(slices.Values(h.values[(i+1)*len(h.values)/4 : (i+2)*len(h.values)/4]))
		levels[i] = quarter[len(quarter)/2]
	}
	return levels
}

// verdict is "level" unless the resource has risen twice. One rise is normal, as when a member becomes the uploader.
func (h resourceHistory) verdict() string {
	if len(h.values) < 4 {
		return "TOO FEW SAMPLES"
	}
	if l := h.levels(); min(l[1]-l[0], l[2]-l[1]) > h.kind.noise {
		return "GROWS"
	}
	return "level"
}

func (h resourceHistory) String() string {
	cells := []string{h.owner, h.kind.title, "", "", "", fmt.Sprint(slices.Max(h.values)), h.verdict()}
	if len(h.values) >= 4 {
		for i, level := range h.levels() {
			cells[2+i] = fmt.Sprint(level)
		}
	}
	return markdownRow(cells)
}

type resourceSamples struct {
	start     time.Time
	file      io.Writer // gets each sample at once, so that an interrupted run leaves its samples
	histories []resourceHistory
}

func newResourceSamples(file io.Writer) *resourceSamples {
	fmt.Fprintln(file, "seconds\towner\tresource\tvalue")
	return &resourceSamples{start: time.Now(), file: file}
}

func (s *resourceSamples) add(owner string, kind resourceKind, value int) {
	fmt.Fprintf(s.file, "%.0f\t%s\t%s\t%d\n", time.Since(s.start).Seconds(), owner, kind.title, value)
	i := slices.IndexFunc(s.histories, func(h resourceHistory) bool { return h.owner == owner && h.kind == kind })
	if i < 0 {
		i, s.histories = len(s.histories), append(s.histories, resourceHistory{owner: owner, kind: kind})
	}
	s.histories[i].values = append(s.histories[i].values, value)
}

func (s *resourceSamples) table() string {
	table := "| Owner | Resource | Second quarter | Third quarter | Last quarter | Peak | Verdict |\n|---|---|--:|--:|--:|--:|---|\n"
	for _, h := range s.histories {
		table += h.String() + "\n"
	}
	return table
}

func (s *resourceSamples) check(t testing.TB) {
	for _, h := range s.histories {
		if h.verdict() != "level" {
			t.Errorf("%v", h)
		}
	}
}

// sample measures the steady processes and the archive. The visitors of the round have left by then.
func (c *enduranceCluster) sample(t testing.TB, samples *resourceSamples) {
	for _, p := range c.steady() {
		proc := fmt.Sprint("/proc/", p.Cmd.Process.Pid)
		samples.add(p.title, anonymousMemory(*enduranceFlag), p.ProcValue(t, "status", "RssAnon")+p.ProcValue(t, "status", "VmSwap"))
		samples.add(p.title, memoryMappings, strings.Count(string(harness.OK[[]byte](t)(os.ReadFile(proc+"/maps"))), "\n"))
		samples.add(p.title, openDescriptors, len(harness.OK[[]os.DirEntry](t)(os.ReadDir(proc+"/fd"))))
		samples.add(p.title, runningThreads, p.ProcValue(t, "status", "Threads"))
		if p.hasData() {
			// The parent of the data directory also contains the access logs.
			files, size := measureDirectory(filepath.Dir(p.Dir))
			samples.add(p.title, dataFiles, files)
			samples.add(p.title, storedSize, size)
			c.sampleMetrics(t, samples, p, "/metrics", "etcd_debugging_mvcc_watcher_total")
		} else if p.route == proxyRoute {
			c.sampleMetrics(t, samples, p, "/proxy/metrics", "etch_grpc_proxy_upstream_watches")
		}
	}
	objects, size := measureDirectory(c.archive.Dir)
	samples.add("archive", archiveObjects, objects)
	samples.add("archive", storedSize, size)
}

func (c *enduranceCluster) sampleMetrics(t testing.TB, samples *resourceSamples, p enduranceProcess, path, watchersMetric string) {
	client := http.Client{Timeout: harness.Patience, Transport: &http.Transport{TLSClientConfig: c.clientTLS, DisableKeepAlives: true}}
	harness.Until(t, "reading the metrics of "+p.title, func() error {
		response, err := client.Get("https://" + p.OwnEndpoint() + path)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		page, err := io.ReadAll(response.Body)
		_, rest, found := strings.Cut(string(page), "\n"+watchersMetric+" ")
		if err != nil || !found {
			return fmt.Errorf("no %s: %s, %v", watchersMetric, response.Status, err)
		}
		watchers, _, _ := strings.Cut(rest, "\n")
		samples.add(p.title, openWatchers, harness.OK[int](t)(strconv.Atoi(watchers)))
		samples.add(p.title, metricSeries, countSeries(string(page), c.removed))
		return nil
	})
}

// countSeries counts the series on a page of metrics, without the buckets of histograms. It also leaves out the series of
// removed members, which etch keeps as etcd does.
func countSeries(page string, removed []string) (count int) {
	for line := range strings.Lines(page) {
		has := func(part string) bool { return strings.Contains(line, part) }
		if !strings.HasPrefix(line, "#") && !has("_bucket{") && !slices.ContainsFunc(removed, has) {
			count++
		}
	}
	return count
}

// measureDirectory counts files and directories, and adds up their sizes. It skips files that are deleted meanwhile.
func measureDirectory(root string) (files, kib int) {
	filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			files++
			if filepath.Base(filepath.Dir(path)) != "wal" {
				kib += int(info.Size() >> 10)
			}
		}
		return nil
	})
	return files, kib
}

func TestEnduranceTellsGrowthFromNoise(t *testing.T) {
	for name, row := range map[string]struct {
		rounds int
		value  func(round int) int
		fails  bool
	}{
		"constant":                  {100, func(int) int { return 500 }, false},
		"warm-up":                   {100, func(n int) int { return 100 * min(n, 25) }, false},
		"levels off at half time":   {100, func(n int) int { return 100 * min(n, 50) }, false},
		"one step":                  {100, func(n int) int { return n / 70 * 1000 }, false},
		"sawtooth":                  {100, func(n int) int { return n % 7 * 1000 }, false},
		"rare peaks":                {100, func(n int) int { return n % 10 / 9 * n * 100 }, false},
		"shrinking":                 {100, func(n int) int { return 1000 - n }, false},
		"drift within the noise":    {100, func(n int) int { return n * 10 / 25 }, false},
		"the same drift for longer": {200, func(n int) int { return n * 10 / 25 }, true},
		"leak in a large process":   {100, func(n int) int { return 1_000_000 + n }, true},
		"leak below a sawtooth":     {100, func(n int) int { return n%5*1000 + n }, true},
		"leak in steps":             {100, func(n int) int { return n / 20 * 50 }, true},
		"leak from half time":       {100, func(n int) int { return max(n, 50) }, true},
		"too few samples":           {3, func(int) int { return 500 }, true},
	} {
		samples := newResourceSamples(io.Discard)
		for round := range row.rounds {
			samples.add("other", resourceKind{"things", 10}, 1)
			samples.add("process", resourceKind{"things", 10}, row.value(round))
		}
		if fails := harness.FailureOf(t, samples.check) != ""; fails != row.fails {
			t.Errorf("%s: fails is %v\n%s", name, fails, samples.table())
		}
	}
}
