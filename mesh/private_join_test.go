package mesh_test

import (
	"context"
	"errors"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/hostaddr"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// withUplink is a host whose default route is on a second network.
type withUplink struct {
	mesh.Network
	public netip.Addr
}

func (h withUplink) Addrs() []hostaddr.Address {
	return append(h.Network.Addrs(), hostaddr.Address{Prefix: netip.PrefixFrom(h.public, 24), Link: "wan"})
}

func (h withUplink) Source(to netip.Addr) netip.Addr {
	if to.IsPrivate() {
		return h.Network.Source(to)
	}
	return h.public
}

// Only the admission of a newcomer moves the mesh to the private network, and never the devices' endpoint.
func TestWhoMovesTheMesh(t *testing.T) {
	public := netip.MustParseAddr("198.51.100.1")
	for _, c := range []struct {
		name       string
		credential mesh.Credential
		refusal    error
		want       netip.Addr
	}{
		{"a wrong key", mesh.Credential{Secret: [32]byte{4}}, nil, public},
		{"a refused newcomer", mesh.Credential{Secret: [32]byte{3}}, errors.New("no room"), public},
		{"a member that copies the store", mesh.Credential{Kind: mesh.CredentialMember, Secret: [32]byte{3}}, nil, public},
		{"a newcomer", mesh.Credential{Secret: [32]byte{3}}, nil, meshtest.Addr(1)},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := meshtest.NewNetwork(1)
				a := start(t, n, "a", 1, func(cfg *mesh.Config) {
					cfg.Network = withUplink{cfg.Network, public}
					cfg.Accept = func(context.Context, mesh.Newcomer) ([]byte, error) { return nil, c.refusal }
				})
				cfg, _ := joining(n, "b", 2)
				cfg.Credential = c.credential
				_, _, err := mesh.Join(t.Context(), cfg, netip.AddrPortFrom(a.host, a.addr().Port()))
				time.Sleep(time.Minute) // longer than any change of address takes
				if got := a.addr().Addr(); got != c.want {
					t.Errorf("Addr after Join (error %v) = %v, want %v", err, got, c.want)
				}
				if got := a.mesh.Addrs().Default; got != public {
					t.Errorf("Addrs.Default after Join = %v, want %v", got, public)
				}
				closeAll(a)
			})
		})
	}
}
