package flowlog

import (
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/vpn/filter"
)

// Limits of the table. A flow takes about 500 bytes.
const (
	maxFlows        = 1 << 17
	maxFlowsPerHost = 1 << 14 // for one address of a device; twice what the data planes allow
	shards          = 64
)

// The times of silence after which a flow has ended.
const (
	// both ends have closed the connection; late segments still belong to it
	closedIdle = 5 * time.Second
	// the shortest life of a NAT mapping, after which the flow may get another port
	shortIdle       = 30 * time.Second
	establishedIdle = 2*time.Hour + 4*time.Minute // RFC 5382 REQ-5
)

// key identifies a flow in both directions. It has neither pointers nor padding, so that a map hashes it in one piece.
type key struct {
	device, remote         [16]byte
	devicePort, remotePort uint16
	protocol               uint32
}

func keyOf(protocol uint8, device, remote netip.AddrPort) key {
	return key{device.Addr().As16(), remote.Addr().As16(), device.Port(), remote.Port(), uint32(protocol)}
}

// end returns the end that sends in direction d.
func (k *key) end(d filter.Direction) netip.AddrPort {
	if d == filter.FromDevice {
		return netip.AddrPortFrom(netip.AddrFrom16(k.device).Unmap(), k.devicePort)
	}
	return netip.AddrPortFrom(netip.AddrFrom16(k.remote).Unmap(), k.remotePort)
}

// meter is what the packet path knows about a flow. Its arrays are indexed by filter.Direction, and its times are on
// the engine's clock.
type meter struct {
	first, last    time.Duration
	packets, bytes [2]uint64
	closed         [2]bool          // a FIN or RST was sent
	spoke          bool             // the device has sent more than a FIN or RST
	opener         filter.Direction // the direction in which the flow seems to have begun
	translated     netip.AddrPort
}

func (m *meter) isClosed() bool { return m.closed[0] && m.closed[1] }

// yields reports whether a SYN begins another connection with the same ports, instead of repeating the SYN of this
// connection.
func (m *meter) yields(now time.Duration) bool {
	return m.closed[0] || m.closed[1] || (m.packets[0] > 0 && m.packets[1] > 0 && now-m.last >= closedIdle)
}

func (m *meter) expired(protocol uint32, now time.Duration) bool {
	idle := shortIdle
	switch {
	case m.isClosed():
		idle = closedIdle
	case protocol == filter.TCP && !m.closed[0] && !m.closed[1] && m.packets[0] > 0 && m.packets[1] > 0:
		idle = establishedIdle
	}
	return now-m.last >= idle
}

// flow is an entry of the table.
type flow struct {
	key
	meter // guarded by the shard's lock
	entry // belongs to the goroutine of Log.Run
}

// sample is a flow, and its meter at one moment.
type sample struct {
	*flow
	seen meter
	over bool // the flow has left the table
}

// table holds the open flows. It is safe for concurrent use, and the zero value is empty.
type table struct {
	shards  [shards]shard
	size    atomic.Int64
	refused atomic.Uint64 // flows that found no room; a flow that keeps sending is counted repeatedly
}

// shard holds the flows of some addresses of devices.
type shard struct {
	mu       sync.Mutex
	flows    map[key]*flow
	replaced []*flow // flows that have ended, and whose key a new flow has taken
	perHost  map[[16]byte]int
	_        [16]byte // fills the cache line
}

func (t *table) shardOf(k *key) *shard { return &t.shards[(k.device[15]^k.device[14])%shards] }

// count implements [vpn.CountFunc].
func (t *table) count(p *filter.Packet, d filter.Direction, packets, bytes int, now time.Duration) {
	if _, isError := p.About(); isError {
		return
	}
	k := key{p.Src.As16(), p.Dst.As16(), p.SrcPort, p.DstPort, uint32(p.Protocol)}
	if d == filter.ToDevice {
		k.device, k.remote = k.remote, k.device
		k.devicePort, k.remotePort = k.remotePort, k.devicePort
	}
	s := t.shardOf(&k)
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.flows[k]
	if f == nil || f.expired(k.protocol, now) || (p.SYN && p.Starts() && f.yields(now)) {
		if p.Closes() && !p.SYN { // the rest of a connection that has its record
			return
		}
		f = t.add(s, k, f)
		if f == nil {
			return
		}
		f.first = now
		f.opener = opener(p, d)
	}
	f.last = max(f.last, now)
	f.packets[d] += uint64(packets)
	f.bytes[d] += uint64(bytes)
	f.closed[d] = f.closed[d] || p.Closes()
	f.spoke = f.spoke || (d == filter.FromDevice && (p.SYN || !p.Closes()))
}

// opener guesses from the first packet seen in which direction a flow began. In the middle of a connection, the server
// is taken to be the end with the lower port.
func opener(p *filter.Packet, d filter.Direction) filter.Direction {
	if p.Protocol == filter.TCP && !p.Starts() && (p.SYN || p.SrcPort < p.DstPort) {
		return d ^ 1
	}
	return d
}

// add returns a new flow in the place of old, which may be nil. It returns nil if there is no room. s.mu must be held.
func (t *table) add(s *shard, k key, old *flow) *flow {
	if t.size.Load() >= maxFlows || s.perHost[k.device] >= maxFlowsPerHost {
		t.refused.Add(1)
		return nil
	}
	if s.flows == nil {
		s.flows = map[key]*flow{}
		s.perHost = map[[16]byte]int{}
	}
	if old != nil {
		s.replaced = append(s.replaced, old)
	}
	f := &flow{key: k}
	s.flows[k] = f
	s.perHost[k.device]++
	t.size.Add(1)
	return f
}

// untranslated returns the open flow with key k, or nil if there is none or it has a translation.
func (t *table) untranslated(k key) *flow {
	s := t.shardOf(&k)
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.flows[k]; f != nil && !f.translated.IsValid() {
		return f
	}
	return nil
}

// translate notes the source that a flow has outside the gateway.
func (t *table) translate(f *flow, source netip.AddrPort) {
	s := t.shardOf(&f.key)
	s.mu.Lock()
	defer s.mu.Unlock()
	f.translated = source
}

// sweep removes the flows that have ended, or all flows if clear is set. It returns these flows, and the flows for
// which due returns true. due is called with the shard's lock held.
func (t *table) sweep(now time.Duration, clear bool, due func(*flow) bool) (all []sample) {
	for i := range t.shards {
		s := &t.shards[i]
		remove := func(f *flow) {
			all = append(all, sample{f, f.meter, true})
			t.size.Add(-1)
			s.perHost[f.device]--
			if s.perHost[f.device] == 0 {
				delete(s.perHost, f.device)
			}
		}
		s.mu.Lock()
		for _, f := range s.replaced {
			remove(f)
		}
		for k, f := range s.flows {
			if clear || f.expired(k.protocol, now) {
				remove(f)
				delete(s.flows, k)
			} else if due(f) {
				all = append(all, sample{f, f.meter, false})
			}
		}
		s.replaced = nil
		if len(s.flows) == 0 { // a map never shrinks
			s.flows, s.perHost = nil, nil
		}
		s.mu.Unlock()
	}
	return all
}

// read returns the meter of a flow, which may have left the table.
func (t *table) read(f *flow) meter {
	s := t.shardOf(&f.key)
	s.mu.Lock()
	defer s.mu.Unlock()
	return f.meter
}
