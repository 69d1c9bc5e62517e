package traffic

import (
	"encoding/binary"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// smallLink is the largest UDP payload on a link that drops frames above 1400 bytes.
const smallLink = 1400 - 14 - 20 - 8

// linkMeasured is when gateways have measured a link that has changed.
const linkMeasured = 7 * time.Second

// wantMTUCheck checks what doctor says of the size of packets.
func wantMTUCheck(f *nodetest.Fleet, g *nodetest.Gateway, result, text string) {
	f.T.Helper()
	checks, err := g.Doctor(f.T.Context())
	if err != nil || !slices.ContainsFunc(checks, func(c api.Check) bool {
		return (c.Name == "MTU" || problem.PathMTU.Is(c)) && c.Result == result && strings.Contains(c.Text, text)
	}) {
		f.T.Errorf("doctor: %v, %v; want %s: %s", checks, err, result, text)
	}
}

func TestLinkLosesLargePackets(t *testing.T) {
	t.Parallel()
	var h lanHost
	nodetest.WithFleet(t, "trunk", 2, 1, func(f *nodetest.Fleet) {
		a, d := f.Gateways[0], f.Devices[0]
		nodetest.AllowLAN(f.T, f.Last())
		wantMTUCheck(f, f.Last(), api.OK, "1420 bytes pass to and from a")
		f.Internet.LimitSize(a.Addr, f.Last().Addr, smallLink)
		time.Sleep(linkMeasured)
		for _, size := range []int{100, 1312, 1313, 1420, 1420} {
			before := h.replies.Load()
			h.tun.Inject(vpntest.EchoRequest(nodetest.LANAddr, d.Inner, 1, 1, make([]byte, size-28)))
			if time.Sleep(100 * time.Millisecond); h.replies.Load() != before+1 {
				t.Errorf("a ping of %d bytes is not answered", size)
			}
		}
		var mss atomic.Uint32
		d.TUN.Handle(func(p []byte) { mss.Store(uint32(binary.BigEndian.Uint16(p[42:]))) })
		syn := []byte{0, 1, 0, 2, 12: 6 << 4, 13: 0x02, 20: 2, 4, 1380 >> 8, 1380 & 0xff}
		h.tun.Inject(vpntest.Packet(nodetest.LANAddr, d.Inner, 6, syn))
		if time.Sleep(100 * time.Millisecond); mss.Load() != 1312-40 {
			t.Errorf("MSS %d", mss.Load())
		}
		wantMTUCheck(f, f.Last(), api.Warn, "packets of 1312 bytes pass")
		f.Internet.LimitSize(a.Addr, f.Last().Addr, 0)
		wantMTUCheck(f, f.Last(), api.OK, "1420 bytes pass to and from a")
	}, h.behind)
	nodetest.WithFleet(t, "proxy channel", 2, 0, func(f *nodetest.Fleet) {
		f.AddOnePeerDevices(nodetest.Behind(vpntest.Symmetric))
		f.WantProxied(1)
		f.Internet.LimitSize(f.Gateways[0].Addr, f.Last().Addr, smallLink)
		time.Sleep(linkMeasured + 2*time.Second)
		f.WantProxied(0)
		f.AddOnePeerDevices(nodetest.Behind(vpntest.Symmetric))
		f.WantProxied(0)
	})
}
