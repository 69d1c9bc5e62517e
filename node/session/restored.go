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

// After a total loss, running devices keep sending to the gateway that served them last, whose address may never answer again.
// So a backup has their addresses, and the gateway that is restored from it calls them there.

const (
	restoredCalls = 10 // how often each of these devices is called, callRetry apart
	maxStrayPorts = 16 // that are remembered for one IP address
)

// strayPorts finds devices behind a symmetric NAT (RFC 4787, section 4.1), where the port in the backup is open only to the
// device's last gateway. The device's spare peer still sends to this gateway's address, from a port that is open to this
// gateway. Those messages cannot be authenticated, so they count only if they come from an IP address in the backup.
type strayPorts struct {
	mu    sync.Mutex // guards the fields below
	byIP  map[netip.Addr][]uint16
	known map[netip.AddrPort]bool // in the backup, or in use by a device that has come back
}

func newStrayPorts(endpoints map[cluster.Key]netip.AddrPort) *strayPorts {
	s := &strayPorts{byIP: map[netip.Addr][]uint16{}, known: map[netip.AddrPort]bool{}}
	for _, at := range endpoints {
		s.byIP[at.Addr()], s.known[at] = nil, true
	}
	return s
}

func (s *strayPorts) add(from netip.AddrPort) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ports, wanted := s.byIP[from.Addr()]
	if wanted && !s.known[from] && from.Port() != 0 && len(ports) < maxStrayPorts && !slices.Contains(ports, from.Port()) {
		s.byIP[from.Addr()] = append(ports, from.Port())
	}
}

// exclude notes that the device at an address has come back.
func (s *strayPorts) exclude(at netip.AddrPort) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ports, wanted := s.byIP[at.Addr()]; wanted {
		s.byIP[at.Addr()], s.known[at] = slices.DeleteFunc(ports, func(p uint16) bool { return p == at.Port() }), true
	}
}

// target returns where to call a device. Every fourth attempt uses the port in the backup, so forged messages cannot prevent
// that. callEndpoint changes its source address at every third attempt, so each port is called from each address.
func (s *strayPorts) target(last netip.AddrPort, attempt int) netip.AddrPort {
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

// CallRestored calls devices at these addresses until a gateway serves them, for about a minute. It takes the map over, and
// returns an error only if ctx has ended.
func (m *Manager) CallRestored(ctx context.Context, endpoints map[cluster.Key]netip.AddrPort) error {
	rounds := rate.NewLimiter(rate.Every(callRetry), 1)
	calls := rate.NewLimiter(rate.Every(callInterval/callBatch), callBatch)
	strays := newStrayPorts(endpoints)
	m.engine.WatchStrays(strays.add)
	defer m.engine.WatchStrays(nil)
	for attempt := 0; attempt < restoredCalls && len(endpoints) > 0; {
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
				strays.exclude(row.Endpoint)
			}
			return served
		})
		for k, at := range endpoints {
			if err := calls.Wait(ctx); err != nil {
				return err
			}
			m.callEndpoint(ctx, k, strays.target(at, attempt).String(), attempt)
		}
		attempt++
	}
	return nil
}
