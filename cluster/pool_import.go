package cluster

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// Fields of the setting "pool" that an import writes: prefixes, separated by spaces.
const (
	fieldImported = "imported"
	fieldOwn      = "own"
)

// maxPoolBits6 is the length of the smallest IPv6 prefix from which new devices get addresses.
const maxPoolBits6 = 120

// Fit returns the pool that replaces p when a WireGuard server is imported. server lists its interface addresses with prefix
// lengths, and peers the addresses of all its peers. If the server has no room in a family, new devices keep using the prefix of
// p. notes tell the user what was guessed or will differ; for peers, see [Pool.Sort].
func (p Pool) Fit(server []netip.Prefix, peers []netip.Addr) (fit Pool, notes []string) {
	for _, own := range server {
		switch {
		case fit.isOwn(own.Addr()):
		case !forHosts(own.Addr()) || own.Bits() < MinPoolBits || len(fit.Own) == maxAddresses:
			notes = append(notes, fmt.Sprintf("the server's address %s is left out: gateways cannot have it", own))
		default:
			fit.Own, fit.Imported = append(fit.Own, own), appendNew(fit.Imported, own.Masked())
		}
	}
	peers = filter(peers, forHosts)
	ipv4, notes4 := fit.makeRoom(netip.Addr.Is4, peers, p.Prefixes[0])
	ipv6, notes6 := fit.makeRoom(netip.Addr.Is6, peers, p.ULA)
	outside := filter(peers, func(a netip.Addr) bool { return !anyContains(fit.Imported, a) })
	fit.Imported = append(fit.Imported, cover(outside)...)
	notes = slices.Concat(notes, notes4, notes6)
	fit.ULA = ipv6
	return fit.withImported().With(ipv4), notes
}

// makeRoom returns the prefix of a family for new devices. It prefers the server's first prefix that is large enough, then a
// private network around the server or its peers (which it adds to p), then fallback.
func (p *Pool) makeRoom(family func(netip.Addr) bool, peers []netip.Addr, fallback netip.Prefix) (_ netip.Prefix, notes []string) {
	var own []netip.Addr
	for _, q := range filter(p.Own, func(q netip.Prefix) bool { return family(q.Addr()) }) {
		if hasRoom(q.Masked()) {
			return q.Masked(), nil
		}
		own = append(own, q.Addr())
	}
	private := filter(slices.Concat(own, filter(peers, family)), isPrivate)
	if len(private) == 0 {
		return fallback, nil
	}
	network := networkAround(private)
	p.Imported = append(slices.DeleteFunc(p.Imported, network.Overlaps), network)
	notes = []string{fmt.Sprintf("the server names no network with room for new devices: %s is assumed", network)}
	if first := GatewayAddress(network); len(own) == 0 && !slices.Contains(peers, first) {
		p.Own = append(p.Own, netip.PrefixFrom(first, first.BitLen()))
		notes[0] += fmt.Sprintf(", and %s as its own address", first)
	}
	return network, notes
}

func hasRoom(q netip.Prefix) bool {
	return ValidatePool(q) == nil || q.Addr().Is6() && q.Bits() <= maxPoolBits6
}

// networkAround returns the /64 or /24 of the first address. The /24 is doubled while that takes in more of the
// others, up to a /16.
func networkAround(all []netip.Addr) netip.Prefix {
	if all[0].Is6() {
		return prefixAt(all[0], 64)
	}
	network := prefixAt(all[0], 24)
	for network.Bits() > 16 {
		wider := prefixAt(all[0], network.Bits()-1)
		if !slices.ContainsFunc(all, func(a netip.Addr) bool { return wider.Contains(a) && !network.Contains(a) }) {
			break
		}
		network = wider
	}
	return network
}

// cover returns a host prefix for each address, like the routes of wg-quick. If there are too many, private addresses are
// aggregated into wider prefixes, and any excess is dropped.
func cover(addresses []netip.Addr) (all []netip.Prefix) {
	const limit = maxPrefixes / 2 // the pool must still be able to grow
	for _, bits := range [][2]int{{32, 128}, {24, 64}, {16, 48}} {
		all = nil
		for _, a := range addresses {
			switch {
			case len(all) > limit:
			case !isPrivate(a):
				all = appendNew(all, prefixAt(a, a.BitLen()))
			case a.Is4():
				all = appendNew(all, prefixAt(a, bits[0]))
			default:
				all = appendNew(all, prefixAt(a, bits[1]))
			}
		}
		if len(all) <= limit {
			return all
		}
	}
	return all[:limit]
}

// sharedSpace is for carrier-grade NAT (RFC 6598), and as good as private for a tunnel.
var sharedSpace = netip.MustParsePrefix("100.64.0.0/10")

func isPrivate(a netip.Addr) bool { return a.IsPrivate() || sharedSpace.Contains(a) }

func forHosts(a netip.Addr) bool { return a.IsGlobalUnicast() && !a.Is4In6() && a.Zone() == "" }

func prefixAt(a netip.Addr, bits int) netip.Prefix { return netip.PrefixFrom(a, bits).Masked() }

func anyContains(all []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(all, func(q netip.Prefix) bool { return q.Contains(a) })
}

func appendNew(all []netip.Prefix, q netip.Prefix) []netip.Prefix {
	if slices.Contains(all, q) {
		return all
	}
	return append(all, q)
}

// withImported returns p with the imported prefixes among its Prefixes.
func (p Pool) withImported() Pool {
	for _, q := range p.Imported {
		if q != p.ULA {
			p.Prefixes = appendNew(p.Prefixes, q)
		}
	}
	return p
}

// Sort splits the addresses of an imported peer into usable and unusable ones.
func (p Pool) Sort(device string, addresses []netip.Addr) (fit []netip.Addr, misfits []*AddressError) {
	for _, a := range addresses {
		reason := p.checkAddress(a)
		switch {
		case !forHosts(a):
			reason = "cannot be routed"
		case p.isOwn(a):
			reason = "is the server's own"
		case !anyContains(p.Imported, a):
			reason = "is one of too many outside the server's networks"
		case len(fit) == maxAddresses:
			reason = tooManyAddresses
		}
		if reason == "" {
			fit = append(fit, a)
		} else {
			misfits = append(misfits, &AddressError{device, a, reason})
		}
	}
	return fit, misfits
}

// FitMTU returns the value of SettingGatewayMTU for a server's MTU in bytes (0 if unset), or "" if the default suffices. note
// describes any difference from the server.
func FitMTU(mtu int) (value, note string) {
	switch {
	case mtu == 0 || mtu >= maxGatewayMTU:
		return "", ""
	case mtu < minGatewayMTU:
		note = fmt.Sprintf("gateways send packets of up to %d bytes, the least that IPv6 allows; the server's MTU is %d", minGatewayMTU, mtu)
	}
	return strconv.Itoa(max(mtu, minGatewayMTU)), note
}

// installPool makes the result of [Pool.Fit] the pool of a cluster without devices. Errors: ErrNoPool.
func (t *tx) installPool(p Pool) error {
	was, err := t.pool()
	if err != nil {
		return err
	}
	fields := map[string][]byte{
		fieldValue:    []byte(p.Prefixes[0].String()),
		fieldImported: []byte(joinPrefixes(p.Imported, " ")),
		fieldOwn:      []byte(joinPrefixes(p.Own, " ")),
	}
	// Earlier prefixes stay, for a device that is being added elsewhere, unless imported devices would keep them in use.
	for _, q := range filter(was.Prefixes, func(q netip.Prefix) bool { return ValidatePool(q) == nil }) {
		fields[fieldPrefix+q.String()] = []byte(q.String())
		if slices.ContainsFunc(p.Imported, q.Overlaps) {
			fields[fieldPrefix+q.String()] = nil
		}
	}
	if err := t.PutChanged(settingRef(SettingPool), fields); err != nil || !p.ULA.IsValid() {
		return err
	}
	return t.setSettings(map[string][]byte{settingULA: []byte(p.ULA.String())})
}

// splitPrefixes reads prefixes that are separated by spaces. It skips malformed ones.
func splitPrefixes(value []byte) (all []netip.Prefix) {
	for text := range strings.FieldsSeq(string(value)) {
		if q, err := netip.ParsePrefix(text); err == nil {
			all = append(all, q)
		}
	}
	return all
}
