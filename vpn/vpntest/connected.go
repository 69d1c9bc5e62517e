package vpntest

import (
	"net/netip"

	"golang.zx2c4.com/wireguard/conn"
)

// connected is a socket after connect(2): it exchanges datagrams with one address only.
type connected struct {
	conn.Bind
	remote string
}

// Open implements conn.Bind.
func (c connected) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	fns, port, err := c.Bind.Open(port)
	for i, receive := range fns {
		fns[i] = func(bufs [][]byte, sizes []int, eps []conn.Endpoint) (int, error) {
			n, err := receive(bufs, sizes, eps)
			for j := range n {
				if sizes[j] > 0 && eps[j].DstToString() != c.remote {
					sizes[j] = 0
				}
			}
			return n, err
		}
	}
	return fns, port, err
}

// Send implements conn.Bind.
func (c connected) Send(bufs [][]byte, ep conn.Endpoint) error {
	if ep.DstToString() != c.remote {
		return nil
	}
	return c.Bind.Send(bufs, ep)
}

// hostRoutes is a socket on a host that has routes to a few addresses only. It receives from any address.
type hostRoutes struct {
	conn.Bind
	routed map[netip.Addr]bool
}

func newHostRoutes(cfg ClientConfig) hostRoutes {
	h := hostRoutes{cfg.Bind, map[netip.Addr]bool{cfg.Endpoint.Addr(): true}}
	for _, s := range cfg.BackupPeers {
		h.routed[s.Endpoint.Addr()] = true
	}
	return h
}

// Send implements conn.Bind.
func (h hostRoutes) Send(bufs [][]byte, ep conn.Endpoint) error {
	if !h.routed[ep.DstIP()] {
		return nil
	}
	return h.Bind.Send(bufs, ep)
}
