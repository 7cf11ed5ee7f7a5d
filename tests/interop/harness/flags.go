package harness

// Flags that several packages use, or that CI gives to all packages.

import "flag"

var (
	SeedsFlag = flag.Int("seeds", 5, "how many seeds TestRandom tries")
	KillsFlag = flag.Int("kills", 200, "how many times TestKill kills the server")
	KillSeed  = flag.Uint64("kill-seed", 1, "the seed of the moments of kills, of damage to files, and of the load around them")
)
