package session

import (
	"context"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"

	"golang.org/x/time/rate"

	"gatemesh/cluster"
	"gatemesh/vpn"
)

// After the loss of all gateways, running devices keep sending to their last gateway, whose address may never respond again. So
// a backup includes the devices' addresses, and a gateway restored from it initiates handshakes to them.

const (
	restoredDials     = 10 // attempts per device, dialRetry apart
	maxCandidatePorts = 16 // per IP address
)

// candidatePorts finds devices behind a symmetric NAT (RFC 4787, section 4.1), where the port in the backup is open only to the
// device's last gateway. The device's backup peer still sends to this gateway, from a port that is open to it. Those messages
// cannot be authenticated, so they count only if their IP address is in the backup.
type candidatePorts struct {
	mu    sync.Mutex // guards the fields below
	byIP  map[netip.Addr][]uint16
	known map[netip.AddrPort]bool // in the backup, or in use by a device that has come back
}

func newCandidatePorts(endpoints map[cluster.Key]netip.AddrPort) *candidatePorts {
	s := &candidatePorts{byIP: map[netip.Addr][]uint16{}, known: map[netip.AddrPort]bool{}}
	for _, at := range endpoints {
		s.byIP[at.Addr()], s.known[at] = nil, true
	}
	return s
}

func (s *candidatePorts) add(from netip.AddrPort) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ports, wanted := s.byIP[from.Addr()]
	if wanted && !s.known[from] && from.Port() != 0 && len(ports) < maxCandidatePorts && !slices.Contains(ports, from.Port()) {
		s.byIP[from.Addr()] = append(ports, from.Port())
	}
}

// exclude notes that the device at an address has come back.
func (s *candidatePorts) exclude(at netip.AddrPort) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ports, wanted := s.byIP[at.Addr()]; wanted {
		s.byIP[at.Addr()], s.known[at] = slices.DeleteFunc(ports, func(p uint16) bool { return p == at.Port() }), true
	}
}

// target returns the address for a handshake attempt. Every fourth attempt uses the port in the backup, so that forged messages
// cannot block it. dialEndpoint changes its source address every third attempt, so each port is tried from each source.
func (s *candidatePorts) target(last netip.AddrPort, attempt int) netip.AddrPort {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ports := s.byIP[last.Addr()]; len(ports) > 0 && attempt%4 != 0 {
		return netip.AddrPortFrom(last.Addr(), ports[rand.N(len(ports))])
	}
	return last
}

// Endpoints returns the UDP addresses of the devices that have a session anywhere. The caller owns the map.
func (m *Manager) Endpoints() map[cluster.Key]netip.AddrPort {
	all := map[cluster.Key]netip.AddrPort{}
	for row := range m.table.Owned() {
		if row.Endpoint.IsValid() && !vpn.IsStream(row.Endpoint) {
			all[row.Device] = row.Endpoint
		}
	}
	return all
}

// DialRestored initiates handshakes with the devices at these addresses until a gateway serves them, for about a minute. It
// takes ownership of the map, and returns an error only if ctx has ended.
func (m *Manager) DialRestored(ctx context.Context, endpoints map[cluster.Key]netip.AddrPort) error {
	rounds := rate.NewLimiter(rate.Every(dialRetry), 1)
	calls := rate.NewLimiter(rate.Every(dialInterval/dialBatch), dialBatch)
	ports := newCandidatePorts(endpoints)
	m.engine.WatchUnknownSources(ports.add)
	defer m.engine.WatchUnknownSources(nil)
	for attempt := 0; attempt < restoredDials && len(endpoints) > 0; {
		if err := rounds.Wait(ctx); err != nil {
			return err
		}
		if !m.Ready() || m.cfg.Silenced() {
			continue
		}
		maps.DeleteFunc(endpoints, func(k cluster.Key, _ netip.AddrPort) bool {
			row, owned := m.table.Owner(k)
			served := owned && m.lives(row.Owner)
			if served {
				ports.exclude(row.Endpoint)
			}
			return served
		})
		for k, at := range endpoints {
			if err := calls.Wait(ctx); err != nil {
				return err
			}
			m.dialEndpoint(ctx, k, ports.target(at, attempt).String(), attempt)
		}
		attempt++
	}
	return nil
}
