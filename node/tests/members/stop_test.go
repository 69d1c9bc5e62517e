package members

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
)

// The store stops together with the components that write to it. A write that is cut short is no failure of the gateway.
func TestStopDuringStartIsNoFailure(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2)) // one thread always ends the write first
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		g := w.Gateway(1, "a")
		g.Start()
		w.WaitReady(10*time.Second, g)
		g.Stop()
		for range testenv.Size(16, 200) { // the write notices either the end of its context or that of the store, by chance
			g.Start()
			g.Stop() // fails the test if the gateway ends with an error
		}
	})
}
