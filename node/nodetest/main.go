package nodetest

import (
	"flag"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"

	"gatemesh/internal/testenv"
	"gatemesh/node/api/agefile"
	"gatemesh/node/internal/access"
)

// Main is the TestMain of a package that starts whole gateways. It makes the derivation of keys from passwords cheap.
// The tests of the program use the real cost in a long run.
func Main(m *testing.M) {
	access.PasswordMemory = 64
	agefile.WorkFactor = 10
	testenv.Oversubscribe()
	// Gateways on the fake clock wake each other all the time, which costs a third more CPU time between threads.
	if !testenv.Long() {
		runtime.GOMAXPROCS(1)
	}
	// each store takes 64 MB to write a table, so many clusters at once exhaust the address space
	if strconv.IntSize == 32 {
		_ = flag.Set("test.parallel", "2") // cannot fail
		debug.SetMemoryLimit(2 << 30)
	}
	m.Run()
}
