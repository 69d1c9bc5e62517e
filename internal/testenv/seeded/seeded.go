// Package seeded gives property tests the same cases in every default run, so that a change fails only for its own
// faults. A long run tries new cases.
package seeded

import (
	"flag"
	"os"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv"
)

// The command line is parsed later, so -rapid.seed still applies.
func init() {
	if testenv.Long() || os.Getenv("RAPID_SEED") != "" {
		return
	}
	if err := flag.Set("rapid.seed", "1"); err != nil {
		panic(err) // rapid has renamed its flag
	}
}

// Check is [rapid.Check] with a fixed seed, except in a long run.
func Check(t rapid.TB, property func(*rapid.T)) {
	t.Helper()
	rapid.Check(t, property)
}
