package vpn

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

const (
	benchDevices = 10000
	benchRules   = 1000
	benchTags    = 200
	benchRound   = 32 * conn.IdealBatchSize // packets
)

// benchAddr returns an address of device number i (network 64), or of server number i (network 99).
func benchAddr(network byte, i int, is6 bool) netip.Addr {
	if is6 {
		return netip.AddrFrom16([16]byte{0: 0xfd, 7: network, 14: byte(i >> 8), 15: byte(i)})
	}
	return netip.AddrFrom4([4]byte{10, network, byte(i >> 8), byte(i)})
}

// benchPolicy denies by default. Rule i lets the devices with tag i%benchTags reach port 1000+i of server i.
func benchPolicy() filter.Policy {
	hosts := func(network byte, i int) []netip.Prefix {
		return []netip.Prefix{netip.PrefixFrom(benchAddr(network, i, false), 32), netip.PrefixFrom(benchAddr(network, i, true), 128)}
	}
	p := filter.Policy{
		Devices: []netip.Prefix{netip.MustParsePrefix("10.64.0.0/16"), netip.MustParsePrefix("fd00:0:0:40::/64")},
		Sets:    make([]filter.Set, benchTags),
	}
	for i := range benchDevices {
		p.Sets[i%benchTags].Prefixes = append(p.Sets[i%benchTags].Prefixes, hosts(64, i)...)
	}
	for i := range benchRules {
		port := uint16(1000 + i)
		ports := []filter.Ports{{Protocol: filter.TCP, First: port, Last: port}, {Protocol: filter.UDP, First: port, Last: port}}
		p.Rules = append(p.Rules, filter.Rule{From: i % benchTags, To: len(p.Sets), Ports: ports})
		p.Sets = append(p.Sets, filter.Set{Prefixes: hosts(99, i)})
	}
	return p
}

func BenchmarkCompileFilter(b *testing.B) {
	p := benchPolicy()
	b.ReportAllocs()
	for b.Loop() {
		filter.Compile(p)
	}
}

// benchFlow is a flow that a rule allows.
type benchFlow struct {
	far         *keypair
	out, answer []byte
}

// benchFlows connects devices with four flows each. Half are UDP, whose answers need state, and half are IPv6.
func benchFlows(b *testing.B, e *Engine, n, size int) (flows []benchFlow) {
	packet := func(src, dst netip.Addr, protocol byte, from, to int) []byte {
		payload := make([]byte, size-20-20*(src.BitLen()/128))
		binary.BigEndian.PutUint32(payload, uint32(from<<16|to))
		payload[12] = 5 << 4 // as a TCP header: five words, and an ACK
		payload[13] = flagACK
		return vpntest.Packet(src, dst, protocol, payload)
	}
	for i, device := range rand.Perm(benchDevices)[:(n+3)/4] {
		addr := benchAddr(64, device, i%2 == 1)
		_, far := addSession(b, e, addr)
		for j, protocol := range []byte{filter.UDP, filter.TCP, filter.UDP, filter.TCP} {
			rule := device%benchTags + j*benchTags
			server := benchAddr(99, rule, addr.Is6())
			port := 32768 + rand.N(28000)
			flows = append(flows, benchFlow{far, packet(addr, server, protocol, port, 1000+rule), packet(server, addr, protocol, 1000+rule, port)})
		}
	}
	return flows[:n]
}

// BenchmarkFilter compares the packets per second with 1,000 rules and 10,000 tagged devices to those without a filter, in
// alternating rounds. It reports the median of their ratios, its 95 % interval, and the time that the filter adds to a
// packet. Socket and TUN cost nothing here, so the filter's share is larger than at any real gateway.
func BenchmarkFilter(b *testing.B) {
	rules := filter.Compile(benchPolicy())
	for _, flows := range []int{1, 64, 4096} {
		for _, size := range []int{64, 1420} {
			for _, path := range []string{"receive", "transmit"} {
				b.Run(fmt.Sprintf("flows=%d/bytes=%d/%s", flows, size, path), func(b *testing.B) {
					e := newStoppedEngine(b)
					all := benchFlows(b, e, flows, size)
					discardEdges(e)
					e.SetFilter(rules, false)
					receive, transmit := benchPaths(e, all)
					receive() // opens the flows
					compareRounds(b, e, rules, map[string]func() time.Duration{"receive": receive, "transmit": transmit}[path])
					if s := e.Stats(); s.Denied+s.BadSource+s.BadPacket+s.NoSession+s.Replayed+s.Expired > 0 {
						b.Errorf("packets were dropped: %+v", s)
					}
				})
			}
		}
	}
}

// benchPaths returns functions that pass a round of packets through the engine, and return its median time for a batch:
// other processes disturb that least.
func benchPaths(e *Engine, flows []benchFlow) (receive, transmit func() time.Duration) {
	const batch = conn.IdealBatchSize
	r := &receiver{engine: e, out: make([][]byte, 0, batch)}
	t := &transmitter{engine: e, out: make([][]byte, 0, batch)}
	buffers := makeBuffers(batch)
	sizes := make([]int, batch)
	from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
	round := func(fill func(f benchFlow, buffer []byte) int, pass func(now time.Duration)) time.Duration {
		var took []time.Duration
		for order := range slices.Chunk(rand.Perm(benchRound), batch) {
			for i, flow := range order {
				sizes[i] = fill(flows[flow%len(flows)], buffers[i])
			}
			begin := time.Now()
			pass(e.now())
			took = append(took, time.Since(begin))
		}
		slices.Sort(took)
		return took[len(took)/2]
	}
	receive = func() time.Duration {
		return round(func(f benchFlow, buffer []byte) int {
			m, _ := sealPacket(f.far, buffer, copy(buffer[headerSize:], f.out), defaultMTU)
			return len(m)
		}, func(now time.Duration) {
			for i, buffer := range buffers {
				r.datagram(buffer, sizes[i], from, now)
			}
			r.flush(now)
		})
	}
	transmit = func() time.Duration {
		return round(func(f benchFlow, buffer []byte) int { return copy(buffer[headerSize:], f.answer) },
			func(now time.Duration) { t.sendBatch(buffers, sizes, now) })
	}
	return receive, transmit
}

func compareRounds(b *testing.B, e *Engine, rules *filter.Filter, round func() time.Duration) {
	var ratios, added, rates []float64
	for i := 0; b.Loop(); i++ {
		took := map[bool]float64{}
		for _, filtered := range []bool{i%2 == 0, i%2 != 0} {
			e.SetFilter(map[bool]*filter.Filter{true: rules}[filtered], false)
			round() // fills the processor's caches
			took[filtered] = float64(round()) / conn.IdealBatchSize
		}
		ratios = append(ratios, 100*took[false]/took[true])
		added = append(added, took[true]-took[false])
		rates = append(rates, 1e9/took[true])
	}
	n := len(ratios)
	for _, values := range [][]float64{ratios, added, rates} {
		slices.Sort(values)
	}
	low := max(0, n/2-int(math.Ceil(0.98*math.Sqrt(float64(n))))) // by the sign test
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(ratios[n/2], "%")
	b.ReportMetric(ratios[low], "%-low")
	b.ReportMetric(ratios[n-1-low], "%-high")
	b.ReportMetric(added[n/2], "ns-added")
	b.ReportMetric(rates[n/2], "packets/s")
}
