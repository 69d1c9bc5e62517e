package offload

import (
	"log/slog"
	"os"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

// openAlone opens an Offload with two shards, and so with six packet sockets. It moves the test's thread to a new
// namespace.
func openAlone(t *testing.T) *rig {
	testenv.NeedKernel(t)
	runtime.LockOSThread() // never unlocked, as in newRig
	r := &rig{T: t}
	r.check(unix.Unshare(unix.CLONE_NEWNET))
	if err := probeTCX(); err != nil {
		testenv.MissingOptional(t, "this test needs tcx: %v", err)
	}
	var err error
	r.Offload, err = open(slog.New(slog.DiscardHandler), 2)
	r.check(err)
	return r
}

func (r *rig) expectPacketSockets(when string, want int) {
	r.Helper()
	list, err := os.ReadFile("/proc/thread-self/net/packet")
	r.check(err)
	if got := strings.Count(string(list), "\n") - 1; got != want {
		r.Fatalf("%s: %d packet sockets, want %d", when, got, want)
	}
}

// The end of a process closes its descriptors and mappings. None of them may be the last reference to a packet socket.
// TestLabFlowOffloadRestart kills a real process.
func TestPacketSocketsOutlastTheirDescriptors(t *testing.T) {
	r := openAlone(t)
	for _, c := range r.closers {
		r.check(c.Close())
	}
	r.expectPacketSockets("without their descriptors", 6)
	r.check(r.holder.Close())
	r.expectPacketSockets("without the holder", 0)
}

func TestCloseReleasesPacketSockets(t *testing.T) {
	r := openAlone(t)
	r.expectPacketSockets("before Close", 6)
	r.check(r.Close())
	r.expectPacketSockets("after Close", 0)
}
