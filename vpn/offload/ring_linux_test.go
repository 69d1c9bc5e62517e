package offload

import (
	"math"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

// The first fanout group after a boot has the ID 0. Rings in different groups would each receive every packet.
func TestRingsShareFanoutGroupZero(t *testing.T) {
	testenv.NeedKernel(t)
	runtime.LockOSThread() // never unlocked, as in newRig
	r := &rig{T: t}
	socket := func() int {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		r.check(err)
		t.Cleanup(func() { unix.Close(fd) })
		return fd
	}
	join := func(g *fanout) (id int) {
		fd := socket()
		r.check(g.join(fd))
		id, err := unix.GetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_FANOUT)
		r.check(err)
		return id & math.MaxUint16
	}
	for range 3 {
		r.check(unix.Unshare(unix.CLONE_NEWNET)) // the kernel skips the IDs that are in use in the namespace
		g := &fanout{protocol: unix.ETH_P_IP, size: 2}
		first, second := join(g), join(g)
		if first != second {
			t.Fatalf("the rings are in groups %d and %d, want one group", first, second)
		}
		if first == 0 {
			return
		}
		// Make the kernel's 16-bit counter wrap. The kernel refuses an unbound socket only after it has chosen an ID.
		unbound := socket()
		for range math.MaxUint16 - first {
			_ = unix.SetsockoptInt(unbound, unix.SOL_PACKET, unix.PACKET_FANOUT, unix.PACKET_FANOUT_FLAG_UNIQUEID<<16)
		}
	}
	testenv.MissingOptional(t, "this test needs a kernel that assigns the fanout ID 0")
}
