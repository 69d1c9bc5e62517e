package node

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/session/vip"
)

// validateVirtual checks the virtual addresses and their hook.
func (c *Config) validateVirtual() error {
	const hint = "choose a free address on the gateways' network, such as 192.0.2.100/24"
	switch n := len(c.Virtual); {
	case n > vip.MaxAddresses:
		return api.Hintf("one for each network and IP version is enough", "%d virtual addresses are more than %d", n, vip.MaxAddresses)
	case n == 0 && len(c.VirtualHook) > 0:
		return api.Hintf("add --virtual-address, or use --virtual-address-hook none", "the hook has no virtual address to move")
	}
	listen, _ := netip.ParseAddrPort(c.Mesh)
	public, _ := netip.ParseAddrPort(c.MeshPublic)
	for i, p := range c.Virtual {
		a := p.Addr()
		reserved := p.Bits() < a.BitLen()-1 && (a == p.Masked().Addr() || a.Is4() && !p.Contains(a.Next()))
		switch {
		case !vip.Usable(a) || reserved:
			return api.Hintf(hint, "%s cannot be a virtual address", p)
		case hasAddr(c.Virtual[:i], a):
			return api.Hintf("name it once", "virtual address %s is given twice", a)
		case a == listen.Addr() || a == public.Addr():
			return api.Hintf("give --mesh and --mesh-public an address that stays with this host",
				"gateways cannot reach each other at virtual address %s", a)
		}
	}
	return nil
}

// prepareVirtual waits for the host's network and checks the virtual addresses. At boot the gateway may start before DHCP
// completes.
func (n *Node) prepareVirtual(ctx context.Context) error {
	const hint = "bring the host's network up, or start with --virtual-address none"
	err := n.virtual.Prepare(ctx)
	if errors.Is(err, vip.ErrNoNetwork) {
		n.log.Warn("waiting for the network of a virtual address", "err", err, "hint", hint)
		n.service.SetWaiting(api.Errorf(api.Unavailable, hint, "the gateway waits for the network of %v", err))
		defer n.service.SetWaiting(nil)
	}
	for errors.Is(err, vip.ErrNoNetwork) {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(500 * time.Millisecond):
			err = n.virtual.Prepare(ctx)
		}
	}
	return err
}

func hasAddr(list []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(list, func(p netip.Prefix) bool { return p.Addr() == a })
}

// withoutVirtual is a mesh.Network that hides the virtual addresses, so that the gateway never advertises one as its own.
type withoutVirtual struct {
	mesh.Network
	virtual []netip.Prefix
}

func (n withoutVirtual) Addrs() []netip.Prefix {
	return slices.DeleteFunc(n.Network.Addrs(), func(p netip.Prefix) bool { return hasAddr(n.virtual, p.Addr()) })
}
