package session

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"
	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
)

// kindSessionStats asks a gateway for a page of sessionStats: those of devices above the key in the request, in order.
const kindSessionStats = "sessions"

const (
	statsPageSize = 4096        // sessions in one answer
	statsTimeout  = time.Second // for all gateways
	relinkWait    = 50 * time.Millisecond
)

// sessionStats is one session as its gateway sees it.
type sessionStats struct {
	Device    [32]byte       `cbor:"1,keyasint"`
	Endpoint  netip.AddrPort `cbor:"2,keyasint"`
	Handshake time.Time      `cbor:"3,keyasint"`
	Rx        uint64         `cbor:"4,keyasint"`
	Tx        uint64         `cbor:"5,keyasint"`
}

// Stats is what the gateways said of their sessions at one moment. The zero value has no answers.
type Stats struct {
	sessions map[cluster.Key]sessionStats
	answered map[cluster.Node]bool
	problems map[cluster.Key][]string
}

// Device is the session of one device.
type Device struct {
	Connected        bool
	Gateway          cluster.Node   // valid if Connected
	Endpoint         netip.AddrPort // valid if Connected
	Handshake        time.Time      // the last one; zero: none is known
	RxBytes, TxBytes uint64         // since the last handshake or takeover; 0 if its gateway did not answer
	Problems         []string       // of its alarms
}

// Device joins the session table with stats. Where the gateway of a device did not answer, the table must do.
func (m *Manager) Device(k cluster.Key, stats Stats) Device {
	owner, owned := m.table.Owner(k)
	s, connected := stats.sessions[k]
	d := Device{Handshake: owner.Handshake, RxBytes: s.Rx, TxBytes: s.Tx, Problems: stats.problems[k]}
	if s.Handshake.After(d.Handshake) {
		d.Handshake = s.Handshake
	}
	if !connected && owned && !stats.answered[owner.Owner] && m.peers.isAlive(owner.Owner) {
		connected, s.Endpoint = true, owner.Endpoint
	}
	if connected && owned {
		d.Connected, d.Gateway, d.Endpoint = true, owner.Owner, s.Endpoint
	}
	return d
}

// Stats asks all gateways for their sessions. It leaves out those that do not answer within a second.
func (m *Manager) Stats(ctx context.Context) Stats {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	members := m.mesh.Members()
	answers := make([][]sessionStats, len(members))
	errs := make([]error, len(members))
	var g errgroup.Group
	for i, member := range members {
		if errs[i] = mesh.ErrNotLinked; member.Linked {
			g.Go(func() error {
				answers[i], errs[i] = m.requestStats(ctx, member.ID)
				if errors.Is(errs[i], mesh.ErrNotLinked) { // the link may just be replaced by another
					select {
					case <-ctx.Done():
					case <-time.After(relinkWait):
						answers[i], errs[i] = m.requestStats(ctx, member.ID)
					}
				}
				return nil
			})
		}
	}
	_ = g.Wait() // no error is returned
	stats := Stats{sessions: map[cluster.Key]sessionStats{}, answered: map[cluster.Node]bool{m.self: true}}
	stats.problems = map[cluster.Key][]string{}
	for _, a := range m.Alarms() {
		stats.problems[a.Device] = append(stats.problems[a.Device], a.Problem)
	}
	for _, s := range m.engine.Sessions() {
		if s.Confirmed {
			stats.sessions[s.Device] = sessionStats{s.Device, s.Endpoint, s.Handshake, s.RxBytes, s.TxBytes}
		}
	}
	for i, member := range members {
		if errs[i] != nil {
			m.log.Debug("no session statistics from a gateway", "id", member.ID, "err", errs[i])
			continue
		}
		stats.answered[cluster.Node(member.ID)] = true
		for _, s := range answers[i] {
			if old, ok := stats.sessions[s.Device]; !ok || s.Handshake.After(old.Handshake) {
				stats.sessions[s.Device] = s
			}
		}
	}
	return stats
}

// requestStats collects the pages of one gateway.
func (m *Manager) requestStats(ctx context.Context, id mesh.ID) (all []sessionStats, err error) {
	var after [32]byte
	for {
		b, err := m.mesh.Call(ctx, id, kindSessionStats, after[:])
		if err != nil {
			return nil, err
		}
		var page []sessionStats
		if err := cbor.Unmarshal(b, &page); err != nil {
			return nil, fmt.Errorf("session statistics: %w", err)
		}
		all = append(all, page...)
		if len(page) < statsPageSize {
			return all, nil
		}
		last := page[len(page)-1].Device
		if bytes.Compare(last[:], after[:]) <= 0 {
			return nil, errors.New("session statistics are not in order")
		}
		after = last
	}
}

func (m *Manager) onStatsRequest(_ context.Context, _ mesh.ID, payload []byte) ([]byte, error) {
	var after [32]byte
	if copy(after[:], payload) != len(after) {
		return nil, errors.New("no key given")
	}
	return cbor.Marshal(m.ownSessionStats(after))
}

// ownSessionStats returns one page of this gateway's sessions, those of devices above after.
func (m *Manager) ownSessionStats(after [32]byte) []sessionStats {
	var out []sessionStats
	for _, s := range m.engine.Sessions() {
		if s.Confirmed && bytes.Compare(s.Device[:], after[:]) > 0 {
			out = append(out, sessionStats{s.Device, s.Endpoint, s.Handshake, s.RxBytes, s.TxBytes})
		}
	}
	slices.SortFunc(out, func(a, b sessionStats) int { return bytes.Compare(a.Device[:], b.Device[:]) })
	return out[:min(len(out), statsPageSize)]
}
