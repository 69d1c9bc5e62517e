package membership

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/node/membership/datadir"
)

const roomCheckInterval = 5 * time.Second // between attempts to write this gateway's entry while the disk is full

// Advertised holds a gateway's replicated settings, which an administrator can change at any gateway.
type Advertised struct {
	Name     string `json:"name,omitempty"`
	Public   string `json:"public,omitempty"` // host:port for devices
	Capacity int    `json:"capacity,omitempty"`
	Standby  bool   `json:"standby,omitempty"`
	Site     string `json:"site,omitempty"`
}

// lastApplied is the base of the three-way merge: the flags and written values of the last start. It is stored in the gateway's
// entry.
type lastApplied struct {
	Flags Advertised `json:"asked"` // zero fields were not given
	Wrote Advertised `json:"wrote"`
}

// mergeThreeWay chooses each value at startup, like kubectl apply. If a flag differs from the last start, the flag wins.
// Otherwise a value that an administrator has changed in the cluster since then wins. own is flags with defaults filled in, and
// stored is the entry in the store. It returns the values to write and the base for the next merge.
func mergeThreeWay(flags, own, stored Advertised, last lastApplied) (merged Advertised, now lastApplied) {
	now = lastApplied{flags, last.Wrote}
	merged.Name = mergeField(flags.Name, last.Flags.Name, own.Name, stored.Name, &now.Wrote.Name)
	merged.Public = mergeField(flags.Public, last.Flags.Public, own.Public, stored.Public, &now.Wrote.Public)
	merged.Capacity = mergeField(flags.Capacity, last.Flags.Capacity, own.Capacity, stored.Capacity, &now.Wrote.Capacity)
	merged.Standby = mergeField(flags.Standby, last.Flags.Standby, own.Standby, stored.Standby, &now.Wrote.Standby)
	merged.Site = mergeField(flags.Site, last.Flags.Site, own.Site, stored.Site, &now.Wrote.Site)
	return merged, now
}

func mergeField[T comparable](flag, lastFlag, own, stored T, wrote *T) T {
	if flag == lastFlag && stored != *wrote {
		return stored
	}
	*wrote = own
	return own
}

// Self returns this gateway's advertised settings.
func (m *Manager) Self() Advertised {
	if o := m.ownEntry.Load(); o != nil {
		return *o
	}
	o := m.cfg.Flags
	o.Name = m.name
	return o
}

func advertisedBy(g cluster.Gateway) Advertised {
	return Advertised{g.Name, g.Public, g.Capacity, g.Standby, g.Site}
}

func lastAppliedBy(g cluster.Gateway) (t lastApplied) {
	_ = json.Unmarshal([]byte(g.Told), &t) // treat malformed data as empty
	return t
}

// publishSelf writes this gateway's entry in the store, and applies what an administrator has changed in it.
func (m *Manager) publishSelf(ctx context.Context) error {
	host, err := os.Hostname()
	if err != nil {
		host = ""
	}
	_, gatewayKey := datadir.GatewayKey(m.cfg.Identity)
	own := m.cfg.Flags
	own.Name, own.Public = m.name, m.publicAddress()
	err = m.store.EditGateway(ctx, m.self, func(g *cluster.Gateway) {
		own, last, addrs := own, lastAppliedBy(*g), []netip.AddrPort{m.mesh.Addr()}
		if addrs[0].Addr().IsLoopback() && m.mesh.Addrs().Missing && len(g.Mesh) > 0 && !g.Mesh[0].Addr().IsLoopback() {
			// Until the network is up, the addresses of the last start are the best guess.
			addrs, own.Public = g.Mesh, cmp.Or(m.cfg.Flags.Public, last.Wrote.Public)
		}
		merged, now := mergeThreeWay(m.cfg.Flags, own, advertisedBy(*g), last)
		if g.Told == "" && (m.cfg.Token != nil && m.cfg.Token.Standby || m.cfg.Dir.State().Standby) {
			merged.Standby = true // requested by the token or the operator; counts as an administrator's change
		}
		text, _ := json.Marshal(now) // cannot fail for strings and numbers
		*g = cluster.Gateway{
			Node: m.self, Name: merged.Name, Public: merged.Public, Capacity: merged.Capacity, Standby: merged.Standby,
			Site: merged.Site, Told: string(text), Mesh: addrs, OS: runtime.GOOS, Arch: runtime.GOARCH,
			Hostname: host, Version: m.cfg.Version, Format: cluster.Format,
			Started: m.started.UTC().Truncate(time.Second), WireGuard: gatewayKey, Ephemeral: m.cfg.Ephemeral,
			Admin: g.Admin, Dataplane: g.Dataplane, Virtual: g.Virtual, DNS: g.DNS, Further: g.Further, // package node writes these
			Links: g.Links, HealthPort: g.HealthPort, Probe: g.Probe, TCP: g.TCP, AdminURL: g.AdminURL, NoNAT: g.NoNAT,
		}
	})
	if err != nil {
		m.ownEntry.CompareAndSwap(nil, &own)
		return fmt.Errorf("write own entry: %w", err)
	}
	return m.applyOwnEntry()
}

// publishWhenWritable writes this gateway's entry as soon as possible if the disk was full at the start.
func (m *Manager) publishWhenWritable(ctx context.Context) error {
	for m.publishLater && loop.Sleep(ctx, roomCheckInterval) == nil {
		switch err := m.publishSelf(ctx); {
		case errors.Is(err, cluster.ErrReadOnly):
		case ctx.Err() != nil:
			return nil
		default:
			return err
		}
	}
	return nil
}

// applyOwnEntry applies this gateway's store entry, which an administrator may have changed.
func (m *Manager) applyOwnEntry() error {
	g, err := m.store.Gateway(m.self)
	if err != nil {
		return fmt.Errorf("read own entry: %w", err)
	}
	is, was := advertisedBy(g), m.Self()
	if is.Capacity < 1 {
		is.Capacity = was.Capacity // invalid, so no gateway of this version wrote it
	}
	if m.ownEntry.Swap(&is) == nil || is == was {
		return nil
	}
	role := "active"
	if is.Standby {
		role = "standby"
	}
	m.log.Info("settings of this gateway changed", "name", is.Name, "public", is.Public, "capacity", is.Capacity, "role", role,
		"site", is.Site)
	if is.Standby != was.Standby {
		m.cfg.RoleChanged(is.Standby)
	}
	return nil
}

// watchOwnEntry applies changes that administrators make to this gateway's entry.
func (m *Manager) watchOwnEntry(ctx context.Context) error {
	for loop.Wait(ctx, m.entryChanged, nil) {
		if err := m.applyOwnEntry(); err != nil {
			m.log.Error("apply own entry", "err", err)
		}
	}
	return nil
}

// chooseName sets the gateway's name for this start. In order of precedence, that is the flag or an administrator's later
// change, the previous name, or the host name, with a suffix if another gateway has that name.
func (m *Manager) chooseName() error {
	gateways, err := m.store.Gateways()
	if err != nil {
		return fmt.Errorf("read gateways: %w", err)
	}
	name := Hostname()
	var mine cluster.Gateway
	for _, g := range gateways {
		switch {
		case g.Node == m.self:
			mine = g
		case g.Name == name:
			name += "-" + m.self.String()[:4]
		}
	}
	switch {
	case m.cfg.Flags.Name != "":
		name = m.cfg.Flags.Name
	case mine.Name != "":
		name = mine.Name
	}
	own := m.cfg.Flags
	own.Name = name
	merged, _ := mergeThreeWay(m.cfg.Flags, own, advertisedBy(mine), lastAppliedBy(mine))
	m.name = merged.Name
	return nil
}

// Hostname returns the host name, converted to a valid gateway name.
func Hostname() string {
	h, err := os.Hostname()
	if err != nil || h == "" {
		return "gateway"
	}
	h, _, _ = strings.Cut(h, ".")
	h = strings.Map(func(r rune) rune {
		if InvalidInName(r) {
			return '-'
		}
		return r
	}, h)
	return h[:min(len(h), 48)]
}

// InvalidInName reports whether r is forbidden in a gateway name.
func InvalidInName(r rune) bool {
	return !(r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || r == '-' || r == '_' || r == '.')
}
