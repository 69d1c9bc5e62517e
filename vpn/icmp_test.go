package vpn

import (
	"bytes"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

var (
	sender4, sender6 = netip.MustParseAddr("10.255.0.2"), netip.MustParseAddr("fd00::2")
	absent4, absent6 = netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("fd00::9")
)

// Senders behind the TUN get errors at a limited rate, and packets for present devices still pass.
func TestUnreachableDevicesAreReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newStoppedEngine(t)
		present := netip.MustParseAddr("10.0.0.8")
		addSession(t, e, present)
		out := &recorder{Bind: e.cfg.Bind}
		e.cfg.Bind = out
		dev := e.tun().(*vpntest.TUN)
		tr := &transmitter{engine: e}
		buffers := makeBuffers(4)
		sizes := make([]int, 4)
		lost := vpntest.Packet(sender4, absent4, 17, make([]byte, 20))
		lost6 := vpntest.Packet(sender6, absent6, 17, make([]byte, 20))
		batch := func() {
			for i, p := range [][]byte{lost, vpntest.Packet(sender4, present, 17, make([]byte, 20)), lost6, lost} {
				sizes[i] = copy(buffers[i][headerSize:], p)
			}
			tr.sendBatch(buffers, sizes, e.now())
		}
		batch()
		for i, want := range [][]byte{lost, lost6, lost} {
			select {
			case got := <-dev.Packets():
				if told := packet.Unreachable(want, 0); !bytes.Equal(got, told) {
					t.Errorf("the ICMP error is %x, want %x", got, told)
				}
			default:
				t.Fatalf("the TUN has got %d ICMP errors, want 3", i)
			}
		}
		for range 1000 {
			batch()
		}
		e.WantCounters(t, "after 1,001 batches at once", Counters{"Unreachable": unreachablePerSecond, "NoSession": 3 * 1001})
		if len(out.sent) != 1001 {
			t.Errorf("the present device has got %d packets, want 1001", len(out.sent))
		}
		time.Sleep(time.Second)
		batch()
		e.WantCounters(t, "a second later", Counters{"Unreachable": unreachablePerSecond + 3})
	})
}
