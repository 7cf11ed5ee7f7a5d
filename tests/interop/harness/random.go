package harness

// Random choices that -kill-seed repeats.

import (
	"hash/crc32"
	"math/rand/v2"
	"sync"
	"testing"
)

// generators maps the name of a running test and a purpose to a *rand.Rand.
var generators sync.Map

// RandomOf returns the test's generator for one purpose. Each purpose has its own sequence, so the speed of a background
// load does not change the other choices of the test. Goroutines may share the generator.
func RandomOf(t testing.TB, purpose string) *rand.Rand {
	key := t.Name() + " " + purpose
	source := &lockedSource{source: rand.NewPCG(*KillSeed, uint64(crc32.ChecksumIEEE([]byte(key))))}
	generator, existed := generators.LoadOrStore(key, rand.New(source))
	if !existed {
		t.Cleanup(func() { generators.Delete(key) })
	}
	return generator.(*rand.Rand)
}

// RandomN returns a number from 0 to n-1, from the test's generator for the purpose.
func RandomN[N ~int | ~int64](t testing.TB, purpose string, n N) N {
	return N(RandomOf(t, purpose).Int64N(int64(n)))
}

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}
