package kernel

import (
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"gatemesh/vpn/host"
	"gatemesh/vpn/host/nft"
)

// Transit traffic is traffic that the host forwards between two interfaces that are not gateway tunnels. The kernel
// cannot enable forwarding for the tunnel alone, so a gateway that has enabled forwarding drops transit traffic in its
// nft table.

var betweenOtherLinks = nft.OutsideGroup(nft.GatewayGroup)

// guestBridge matches the names of bridges to containers and virtual machines (guests). Docker, libvirt and the like
// accept packets to these bridges even if the firewall is otherwise closed.
var guestBridge = regexp.MustCompile(`^(docker|br-[0-9a-f]{12}$|podman|cni|virbr|lx[cd]br|incusbr)`)

// hostLinks describes the host's interfaces, as input for the nft rules.
type hostLinks struct {
	bridges   []string
	clients   []string                  // tunnels of our client
	guests    []host.Attachment         // bridges to containers or virtual machines
	addresses map[string][]netip.Prefix // global unicast addresses by interface name
}

// linksOf describes the interfaces. It omits the guests for which the host did not forward, because they must stay
// isolated.
func linksOf(s host.State) hostLinks {
	h := hostLinks{bridges: s.Bridges(), addresses: map[string][]netip.Prefix{}}
	h.guests = slices.DeleteFunc(s.Attached(), func(a host.Attachment) bool {
		return !guestBridge.MatchString(a.Link) || slices.Contains(s.Unrouted, a)
	})
	for _, link := range s.Links {
		if table := host.TableOf(link); table != "" && !strings.HasPrefix(table, nft.GatewayPrefix) {
			h.clients = append(h.clients, link.Attrs().Name)
		}
	}
	names := s.Names()
	for index, addresses := range s.Global() {
		h.addresses[names[index]] = addresses
	}
	return h
}

// guestsOf returns the names of the guest bridges of a family.
func (h hostLinks) guestsOf(f nft.Family) (names []string) {
	for _, g := range h.guests {
		if g.Family == f.Name {
			names = append(names, g.Link)
		}
	}
	return names
}

// routers returns the interfaces that had per-interface forwarding enabled before the changes.
func routers(f nft.Family, changes []host.Change) (names []string) {
	for _, c := range changes {
		family, link, setting := host.SplitKey(c.Key)
		// In IPv6, the per-interface "forwarding" setting does not enable forwarding.
		enables := setting == "force_forwarding" || (setting == "forwarding" && family == "ipv4")
		if family == f.Name && link != "default" && enables {
			names = append(names, link)
		}
	}
	return names
}

// restricts reports whether the family's transit traffic is dropped.
func (m Forwarding) restricts(f nft.Family, changes []host.Change) bool {
	return m == ForwardTunnel || (m == ForwardAuto && host.HasKey(changes, host.ForwardingKey(f.Name)))
}

// transitRules returns the rules that drop transit traffic. They exempt traffic of guest bridges, and traffic that the
// host already forwarded before the sysctl changes.
func transitRules(mode Forwarding, changes []host.Change, h hostLinks) (l nft.Rules) {
	for _, f := range nft.Families {
		if !mode.restricts(f, changes) {
			continue
		}
		guests := h.guestsOf(f)
		libvirt := slices.DeleteFunc(slices.Clone(guests), func(name string) bool {
			return !strings.HasPrefix(name, "virbr")
		})
		l.Add("forward", "transit", f.Any(), betweenOtherLinks, nft.Jump("transit"))
		if mode == ForwardAuto {
			l.Add("transit", "routed before", f.Any(), nft.InLink.In(routers(f, changes)), nft.Accept)
			// The client's own table limits this traffic to the networks of its branch.
			l.Add("transit", "from a client", f.Any(), nft.InLink.In(h.clients), nft.Accept)
			l.Add("transit", "to a client", f.Any(), nft.OutLink.In(h.clients), nft.Accept)
		}
		l.Add("transit", "from guests", f.Any(), nft.InLink.In(guests), nft.Accept)
		l.Add("transit", "replies to guests", f.Any(), nft.OutLink.In(guests), nft.CtEstablished, nft.Accept)
		// Accept all traffic to libvirt's bridges. libvirt's routed networks need this traffic, and libvirt itself
		// protects its other networks. Docker's bridges get no such rule, because Docker does not protect its bridges
		// if forwarding was already on when Docker started.
		l.Add("transit", "to virtual machines", f.Any(), nft.OutLink.In(libvirt), nft.Accept)
		l.Add("transit", "forwarded ports", f.Any(), nft.CtDNAT, nft.Accept)
		// With br_netfilter, bridged frames pass the forward hook too.
		l.Add("transit", "bridged", f.Any(), nft.WithinOneOf(h.bridges), nft.Accept)
		l.Add("transit", "not a router", f.Any(), nft.Counter, nft.Drop)
	}
	return l
}

// guestRules returns the rules that let containers and virtual machines reach the gateway's tunnel addresses, like
// local programs.
func guestRules(h hostLinks) (l nft.Rules) {
	for _, f := range nft.Families {
		l.Add("inner", "from guests", f.Any(), nft.InLink.In(h.guestsOf(f)), nft.Return)
	}
	return l
}
