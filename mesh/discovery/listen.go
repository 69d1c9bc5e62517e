package discovery

import (
	"context"
	"errors"
	"net/netip"
	"time"

	"gatemesh/mesh"
)

// Gateway is a gateway that announces itself on the LAN.
type Gateway struct {
	Addr   netip.AddrPort // where it listens
	ID     mesh.GatewayID // as claimed by the beacon; zero if the beacon is malformed
	Ours   bool           // it has our cluster key; if not, the fields below are zero
	Member bool           // it belongs to a cluster; if not, it looks for one

	// Members only: the first bytes of the cluster's ID, and when it was created.
	Cluster [8]byte
	Created time.Time
}

// maxSightings limits the result of Listen.
const maxSightings = 256

// Listen collects announcements for the given time and returns each gateway once, including this
// one.
func Listen(ctx context.Context, cfg Config, long time.Duration) ([]Gateway, error) {
	f, err := cfg.open()
	if err != nil {
		return nil, err
	}
	defer f.conn.Close()
	ctx, cancel := context.WithTimeout(ctx, long)
	defer cancel()
	seen := map[Gateway]struct{}{}
	var out []Gateway
	for len(out) < maxSightings {
		b, from, err := f.conn.Receive(ctx)
		if err != nil {
			break // the time is up
		}
		s := Gateway{Addr: from}
		if h, err := openBeacon(f.key, b, from.Port()); err == nil {
			s.Ours, s.ID, s.Member = true, h.id, h.role == roleMember
			if s.Member {
				s.Cluster, s.Created = h.cluster, time.Unix(int64(h.created), 0)
			}
		} else if errors.Is(err, errForeignBeacon) {
			s.ID = beaconID(b)
		}
		if _, ok := seen[s]; !ok {
			seen[s] = struct{}{}
			out = append(out, s)
		}
	}
	return out, nil
}
