package load

// The endurance test: whether answers stay right and resources stay level over hours. See docs/internals/testing.md.
//
//	cargo xtask interop --release 'TestEndurance$' -v -timeout 0 -endurance 2h

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var (
	enduranceFlag       = flag.Duration("endurance", 0, "how long TestEndurance runs; 0 skips the test")
	enduranceVisitsFlag = flag.Int("endurance-visits", 5, "the clients that visit each steady process in each round of TestEndurance")
	enduranceOutFlag    = flag.String("endurance-out", "", "a directory in which TestEndurance keeps its samples and the logs")
	enduranceRoundFlag  = flag.Duration("endurance-round", 10*time.Second, "the time over which TestEndurance spreads the work of one round")
)

const (
	// minEnduranceRounds makes the warm-up longer than the retention of the history and of the archive.
	minEnduranceRounds = 36
	roundsPerReport    = 30
)

func TestEndurance(t *testing.T) {
	length := *enduranceFlag
	if length <= 0 {
		t.Skip("runs with -endurance DURATION")
	}
	if deadline, has := t.Deadline(); has && time.Until(deadline) < max(length, minEnduranceRounds**enduranceRoundFlag)+3*harness.Patience {
		t.Fatal("the timeout of go test is too short for this run: give -timeout 0")
	}
	if *enduranceVisitsFlag < 1 || *enduranceRoundFlag < time.Second {
		t.Fatal("-endurance-visits must be at least 1, and -endurance-round at least 1s")
	}
	out := cmp.Or(*enduranceOutFlag, t.TempDir())
	harness.Fine(t, os.MkdirAll(out, 0o755))
	file := harness.OK[*os.File](t)(os.Create(filepath.Join(out, "samples.tsv")))
	defer file.Close()

	c := startEnduranceCluster(t, length)
	load := startEnduranceLoad(t, c)
	faults, samples := c.faults(), newResourceSamples(file)
	report := func(t testing.TB) {
		fmt.Printf("\nAfter %v: %s\n%s", time.Since(samples.start).Round(time.Second), load.summary(), samples.table())
		for _, p := range c.processes {
			harness.Fine(t, os.WriteFile(filepath.Join(out, p.title+".log"), []byte(p.Log.String()), 0o644))
		}
	}
	for round := 1; round <= minEnduranceRounds || time.Since(samples.start) < length; round++ {
		fault, hadFailed := faults[round%len(faults)], t.Failed()
		step := func(run func(testing.TB)) { runWithoutAbort(t, fmt.Sprintf("round %d (%s)", round, fault.title), run) }
		step(c.renewCertificates)
		var running sync.WaitGroup
		running.Go(func() { step(fault.run) })
		running.Go(func() { step(load.write) })
		running.Go(func() { step(func(t testing.TB) { load.receiveVisitors(t, round, *enduranceVisitsFlag) }) })
		running.Wait()
		if !c.checkProcesses(t) {
			break
		}
		step(func(t testing.TB) { load.checkResidents(t, round) })
		step(func(t testing.TB) { c.sample(t, samples) })
		if round%roundsPerReport == 0 || t.Failed() && !hadFailed {
			step(report)
		}
	}
	for _, check := range []func(testing.TB){report, samples.check, c.checkPeriodicWork, load.checkVisits, load.checkFinalData} {
		runWithoutAbort(t, "at the end", check)
	}
}

// runWithoutAbort runs one step of a test. A fatal error ends the step and marks the test as failed, but the test
// continues. Unlike with FailureOf, the processes that the step has started keep running.
func runWithoutAbort(t testing.TB, title string, run func(testing.TB)) {
	var running sync.WaitGroup
	running.Go(func() { run(continuingTest{t, title}) })
	running.Wait()
}

type continuingTest struct {
	testing.TB
	title string
}

func (c continuingTest) Fatal(args ...any) { c.Helper(); c.Fatalf("%s", fmt.Sprint(args...)) }

func (c continuingTest) Fatalf(format string, args ...any) {
	c.Helper()
	c.Errorf(format, args...)
	runtime.Goexit()
}

func (c continuingTest) Errorf(format string, args ...any) {
	c.Helper()
	c.TB.Errorf("ERROR at %s, %s: %s", time.Now().UTC().Format(time.TimeOnly), c.title, fmt.Sprintf(format, args...))
}
