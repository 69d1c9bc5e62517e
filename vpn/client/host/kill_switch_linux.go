package host

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/host/nft"
)

// killSwitchTable is separate from the client's table, because neither an exit nor the cleanup after a crash may remove
// it.
const killSwitchTable = "gmconnect-kill-switch"

// SetKillSwitch installs the kill switch for the settings while no client runs, as at boot. It needs CAP_NET_ADMIN.
func SetKillSwitch(s Settings) error {
	s, err := s.Normalize()
	if err != nil {
		return err
	}
	return planKillSwitch(s, DefaultName, newNetwork()).Install()
}

// RemoveKillSwitch removes the kill switch, if there is one. A running client restores a kill switch that its settings
// ask for.
func RemoveKillSwitch() error { return nft.Remove(killSwitchTable) }

// blocked returns the destinations that the kill switch allows only in the tunnel.
func (s Settings) blocked() []netip.Prefix {
	// a tunnel for all of IPv4 is not meant to leave IPv6 outside
	if len(s.Routes) == 0 || slices.ContainsFunc(s.Routes, IsDefault) {
		return []netip.Prefix{
			netip.PrefixFrom(netip.IPv4Unspecified(), 0), netip.PrefixFrom(netip.IPv6Unspecified(), 0),
		}
	}
	return s.Routes
}

// planKillSwitch returns the kill switch's table. Its chain sees the packets of the host and those that the host
// forwards. No rule depends on the uplink or its addresses, so the table stays right if the network changes while no
// client runs.
func planKillSwitch(s Settings, tunnel string, n network) nft.Table {
	const chain = "postrouting"
	var l nft.Rules
	l.Add(chain, "stays on the host or in the tunnel",
		nft.OutLink.In(append([]string{"lo", tunnel}, n.guests...)), nft.Accept)
	l.Add(chain, "the client's own", nft.HasMark(socketMark), nft.Accept)
	l.Add(chain, "neighbour discovery", nft.NeighbourDiscovery, nft.Accept)
	for _, ports := range [][2]uint16{{68, 67}, {67, 68}, {546, 547}, {547, 546}} { // a branch router may be a server
		l.Add(chain, "DHCP", nft.UDPFrom(ports[0]), nft.UDPTo(ports[1]), nft.Accept)
	}
	branch, _ := planBranch(s.Networks, s.Claimed, n)
	for _, f := range nft.Families {
		for _, b := range branch {
			l.Add(chain, "to the branch", toLink(b.link), f.In(nft.Destination, []netip.Prefix{b.network}), nft.Accept)
		}
		l.Add(chain, "outside the tunnel", f.In(nft.Destination, s.blocked()), nft.Counter, nft.Drop)
	}
	hook := nft.BaseChain(chain, nftables.ChainTypeFilter, nftables.ChainHookPostrouting, nftables.ChainPriorityFilter)
	return nft.Table{Name: killSwitchTable, Chains: []nftables.Chain{hook}, Rules: l}
}

// keepKillSwitch installs, repairs or removes the kill switch. h.mu must be held, and h.settings must be set.
func (h *Host) keepKillSwitch() {
	var err error
	if h.settings.KillSwitch {
		table := planKillSwitch(*h.settings, h.name, networkOf(h.host.Result().State.Network, h.name))
		if !table.InPlace() {
			err = table.Install()
		}
	} else if tables, _ := nft.Comments(killSwitchTable, ""); len(tables) > 0 { // the kernel may lack nftables
		err = RemoveKillSwitch()
	}
	h.killSwitchErr = nil
	if err != nil {
		h.killSwitchErr = fmt.Errorf("kill switch: %w", err)
	}
}

// checkKillSwitch returns an error if programs depend on the host's own name servers, and the kill switch blocks them
// all.
func checkKillSwitch(s Settings, routes routePlan, ownServers []netip.Addr) error {
	usable := func(a netip.Addr) bool {
		return a.IsLoopback() || routes.kindOf(a) == unix.RTN_UNICAST || !containsAddr(s.blocked(), a.WithZone(""))
	}
	if !s.KillSwitch || planDNS(s, s.Networks).allNames || len(ownServers) == 0 ||
		slices.ContainsFunc(ownServers, usable) {
		return nil
	}
	return fmt.Errorf("the kill switch blocks the host's name servers %v; give the device a name server in the tunnel",
		ownServers)
}
