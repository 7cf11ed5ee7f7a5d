package load

// The measurements of the control plane test, and its table.

import (
	"fmt"
	"math"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"etch.test/interop/harness"
)

// planeTable has a row for each figure and a column for each store.
type planeTable struct {
	stores []string
	titles []string
	cells  []map[string]string // for each store, by title
}

func (r *planeTable) addColumn(store string) {
	r.stores = append(r.stores, store)
	r.cells = append(r.cells, map[string]string{})
}

// add sets a cell of the last column.
func (r *planeTable) add(title, format string, values ...any) {
	if !slices.Contains(r.titles, title) {
		r.titles = append(r.titles, title)
	}
	r.cells[len(r.cells)-1][title] = fmt.Sprintf(format, values...)
}

func (r *planeTable) String() string {
	lines := []string{markdownRow(append([]string{""}, r.stores...)), "|---|" + strings.Repeat("--:|", len(r.stores))}
	for _, title := range r.titles {
		row := []string{title}
		for _, column := range r.cells {
			row = append(row, column[title])
		}
		lines = append(lines, markdownRow(row))
	}
	return strings.Join(lines, "\n") + "\n"
}

// latencyHistogram is the sum of some series of a Prometheus histogram.
type latencyHistogram struct {
	totalSeconds float64
	within       map[float64]float64 // the number of requests that took at most this many seconds
}

func (h latencyHistogram) count() float64 { return h.within[math.Inf(1)] }

func (h latencyHistogram) since(earlier latencyHistogram) latencyHistogram {
	difference := latencyHistogram{totalSeconds: h.totalSeconds - earlier.totalSeconds, within: map[float64]float64{}}
	for bound, count := range h.within {
		difference.within[bound] = count - earlier.within[bound]
	}
	return difference
}

// report adds the number of requests, their mean latency, and their shares in the two lowest buckets. A percentile would
// say little, because most requests are in the lowest bucket.
func (h latencyHistogram) report(table *planeTable, title string) {
	table.add(title, "%.0f", h.count())
	if h.count() == 0 {
		return
	}
	table.add(title+", mean latency", "%.2f ms", 1e3*h.totalSeconds/h.count())
	table.add(title+" within 5 ms / 25 ms", "%.1f %% / %.1f %%", 100*h.within[0.005]/h.count(), 100*h.within[0.025]/h.count())
}

// apiMetrics is what the API server has counted since its start.
type apiMetrics struct {
	writes, reads latencyHistogram // requests to the store
	podsCreated   float64
	cacheLoads    float64 // how often a watch cache was filled from the store
}

var (
	storeLatencySeries = regexp.MustCompile(`^etcd_request_duration_seconds_(sum|bucket)\{.*operation="(\w+)".*?(?:,le="(.*)")?\}$`)
	podCreationSeries  = regexp.MustCompile(`^apiserver_request_total\{code="201",.*resource="pods",.*subresource="",verb="POST"`)
)

func (p *controlPlane) readAPIMetrics(t testing.TB) (m apiMetrics) {
	var page string
	harness.Fine(t, p.api.Call("GET", "/metrics", nil, &page))
	m.writes.within = map[float64]float64{}
	m.reads.within = map[float64]float64{}
	number := func(text string) float64 {
		return harness.OK[float64](t)(strconv.ParseFloat(strings.TrimSpace(text), 64))
	}
	for line := range strings.Lines(page) {
		series, value, _ := strings.Cut(line, " ")
		if match := storeLatencySeries.FindStringSubmatch(series); match != nil {
			histogram := &m.reads
			if slices.Contains([]string{"create", "update", "delete"}, match[2]) {
				histogram = &m.writes
			}
			if match[1] == "sum" {
				histogram.totalSeconds += number(value)
			} else {
				histogram.within[number(match[3])] += number(value)
			}
		} else if podCreationSeries.MatchString(series) {
			m.podsCreated += number(value)
		} else if strings.HasPrefix(series, "apiserver_watch_cache_initializations_total{") {
			m.cacheLoads += number(value)
		}
	}
	if m.writes.count() == 0 || m.reads.count() == 0 || m.cacheLoads == 0 {
		t.Fatalf("the API server's metrics lack a series: %+v", m)
	}
	return m
}

func (p *controlPlane) storeMetric(t testing.TB, name string) float64 {
	return (&harness.Server{Program: p.store.Program, Port: p.metricsPort}).MetricSum(t, name)
}

// deviceWrites returns the bytes and the write requests that the device of a directory has received from all processes.
// It returns zeros for a file system without a single device.
func deviceWrites(t testing.TB, dir string) (bytes, requests int) {
	var info unix.Stat_t
	harness.Fine(t, unix.Stat(dir, &info))
	stat, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(info.Dev), unix.Minor(info.Dev)))
	if err != nil {
		return 0, 0
	}
	fields := strings.Fields(string(stat))
	return harness.OK[int](t)(strconv.Atoi(fields[6])) * 512, harness.OK[int](t)(strconv.Atoi(fields[4]))
}

func (p *controlPlane) sampleMemory(t testing.TB) {
	p.peakAnonymousKiB = max(p.peakAnonymousKiB, p.store.ProcValue(t, "status", "RssAnon"))
	p.peakResidentKiB = max(p.peakResidentKiB, p.store.ProcValue(t, "status", "VmRSS"))
}

// measure runs a phase and adds its rows to the table. It returns what the API server has counted during the phase.
func (p *controlPlane) measure(t testing.TB, phase string, work func()) apiMetrics {
	before := p.readAPIMetrics(t)
	p.peakAnonymousKiB = 0
	p.peakResidentKiB = 0
	machineBefore := sampleCPU(t)
	cpuBefore := p.store.CPUTime(t)
	writtenBefore, _ := deviceWrites(t, p.store.Dir)

	work()

	machine := sampleCPU(t)
	cpu := p.store.CPUTime(t) - cpuBefore
	written, _ := deviceWrites(t, p.store.Dir)
	after := p.readAPIMetrics(t)
	counted := apiMetrics{
		writes: after.writes.since(before.writes), reads: after.reads.since(before.reads),
		podsCreated: after.podsCreated - before.podsCreated, cacheLoads: after.cacheLoads - before.cacheLoads,
	}
	if counted.cacheLoads > 0 {
		t.Errorf("%s: the API server had to reload %v watch caches", phase, counted.cacheLoads)
	}

	idleShare := (machine.idleTicks - machineBefore.idleTicks) / (machine.totalTicks - machineBefore.totalTicks)
	p.table.add(phase+": duration", "%.1f s", machine.at.Sub(machineBefore.at).Seconds())
	p.table.add(phase+": CPU use of the machine", "%.0f %%", 100*(1-idleShare))
	p.table.add(phase+": CPU time of the store", "%.2f s", cpu.Seconds())
	p.table.add(phase+": peak anonymous memory", "%d MiB", p.peakAnonymousKiB>>10)
	p.table.add(phase+": peak resident memory", "%d MiB", p.peakResidentKiB>>10)
	p.table.add(phase+": written to disk", "%d MiB", (written-writtenBefore)>>20)
	counted.writes.report(p.table, phase+": writes")
	counted.reads.report(p.table, phase+": reads")
	return counted
}

// reportDatabase adds the size of the database file. The part in use depends on the time since the last compaction.
func (p *controlPlane) reportDatabase(t testing.TB) {
	p.table.add("Database file after the load", "%.0f MiB", p.storeMetric(t, "etcd_mvcc_db_total_size_in_bytes")/(1<<20))
}
