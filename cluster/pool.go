package cluster

import (
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// The value of the setting "pool" is the prefix for new devices. The setting also has one field for each prefix that
// the pool has had: every change writes the fields of the old and the new prefix, and only an import clears them. So
// after two concurrent changes, only one prefix is used for new devices, but both prefixes belong to the pool.
const (
	fieldPrefix = "prefix " // followed by the prefix
	maxPrefixes = 64
)

// Pool holds the prefixes from which device addresses are allocated.
type Pool struct {
	Prefixes []netip.Prefix // at least one; new devices get IPv4 addresses from the first. They may overlap.
	ULA      netip.Prefix   // prefix for the IPv6 addresses of new devices; a unique local prefix unless imported

	Imported []netip.Prefix // entries of Prefixes and ULA that came from an imported server; any family and length
	// the imported server's interface addresses, such as 10.8.0.254/24, now used by the gateways
	Own []netip.Prefix
}

// With returns the pool in which new devices get addresses from prefix.
func (p Pool) With(prefix netip.Prefix) Pool {
	others := filter(p.Prefixes, func(q netip.Prefix) bool { return q != prefix })
	p.Prefixes = append([]netip.Prefix{prefix}, others...)
	return p
}

// All returns Prefixes and, unless it is zero, ULA.
func (p Pool) All() []netip.Prefix {
	return filter(append(slices.Clone(p.Prefixes), p.ULA), netip.Prefix.IsValid)
}

// Gateway returns the addresses that every gateway has in a prefix, with prefix lengths as in Pool.Own. These are the
// imported server's addresses, if any, and otherwise the first host address. For an imported prefix the result may be
// empty.
func (p Pool) Gateway(prefix netip.Prefix) []netip.Prefix {
	own := filter(p.Own, func(q netip.Prefix) bool { return prefix.Contains(q.Addr()) })
	if len(own) > 0 || slices.Contains(p.Imported, prefix) {
		return own
	}
	return []netip.Prefix{netip.PrefixFrom(GatewayAddress(prefix), prefix.Bits())}
}

// Local returns the addresses in a prefix that are local to a gateway's host: those of [Pool.Gateway], and the
// broadcast addresses of their networks.
func (p Pool) Local(prefix netip.Prefix) (own, broadcasts []netip.Addr) {
	for _, q := range p.Gateway(prefix) {
		own = append(own, q.Addr())
		if q.Addr().Is4() && q.Bits() < 31 { // RFC 3021
			broadcasts = append(broadcasts, Broadcast(q))
		}
	}
	return own, broadcasts
}

// notForDevices returns the addresses in a prefix that no device may have: those of [Pool.Local], and the network
// address. The network address is left out if an imported peer may have it.
func (p Pool) notForDevices(prefix netip.Prefix) []netip.Addr {
	all := slices.Concat(p.Local(prefix))
	if !anyContains(p.Imported, prefix.Addr()) {
		all = append(all, prefix.Addr())
	}
	return all
}

func (p Pool) isOwn(a netip.Addr) bool {
	return slices.ContainsFunc(p.Own, func(q netip.Prefix) bool { return q.Addr() == a })
}

// checkAddress returns why a device cannot have an address, "" if it can.
func (p Pool) checkAddress(a netip.Addr) string {
	prefixes := append(slices.Clip(p.Prefixes), p.ULA)
	if !anyContains(prefixes, a) {
		return "is not in " +
			joinPrefixes(filter(p.All(), func(q netip.Prefix) bool { return q.Addr().Is4() == a.Is4() }), " or ")
	}
	for _, q := range prefixes {
		if !q.Contains(a) {
			continue
		}
		switch own, broadcasts := p.Local(q); {
		case slices.Contains(broadcasts, a):
			return "is the broadcast address"
		case slices.Contains(own, a) || (a == q.Addr() && !anyContains(p.Imported, a)):
			return "is reserved and cannot be assigned to a device"
		}
	}
	return ""
}

func joinPrefixes(all []netip.Prefix, separator string) string {
	text := make([]string, len(all))
	for i, p := range all {
		text[i] = p.String()
	}
	return strings.Join(text, separator)
}

// Pool returns the pool with every prefix that it has ever had, or an error that wraps ErrNoPool.
func (s *configReader) Pool() (Pool, error) { return s.config.Load().pool() }

func (c *configSnapshot) pool() (Pool, error) {
	ula, _ := c.setting(model.SettingULA)
	return poolOf(c.entity(settingRef(model.SettingPool)), ula)
}

// PoolInUse is like Pool, but omits former prefixes in which no device has an address. Gateways must route the result.
func (s *Store) PoolInUse() (Pool, error) { return s.State().PoolInUse() }

// PoolInUse is like [Store.PoolInUse]. It reads the index of addresses only if the pool has former prefixes.
func (v *State) PoolInUse() (Pool, error) {
	p, err := v.config.Load().pool()
	if err != nil || len(p.Prefixes) == 1 {
		return p, err
	}
	var used []netip.Prefix
	for _, prefix := range p.Prefixes {
		found, err := v.HasDeviceIn(prefix)
		if err != nil {
			return p, err
		}
		if found {
			used = append(used, prefix)
		}
	}
	// Imported devices may send to any address of their former server, even an address in a prefix without devices.
	imported := func(q netip.Prefix) bool { return slices.Contains(p.Imported, q) }
	serverInUse := slices.ContainsFunc(used, imported)
	p.Prefixes = filter(p.Prefixes, func(q netip.Prefix) bool {
		return q == p.Prefixes[0] || slices.Contains(used, q) ||
			((serverInUse || q.Addr().Is6()) && imported(q) && len(p.Gateway(q)) > 0)
	})
	return p, nil
}

// DeviceIn returns the name of the device with the lowest address in a prefix, or ErrNotFound.
func (s *Store) DeviceIn(prefix netip.Prefix) (name string, err error) {
	err = s.View(func(txn snapshot) error {
		for a := range addressesIn(txn, prefix) {
			name, err = nameAt(txn, a)
			return err
		}
		return model.ErrNotFound
	})
	return name, err
}

// addressesIn yields the addresses of devices in a prefix, in ascending order.
func addressesIn(txn snapshot, prefix netip.Prefix) iter.Seq[netip.Addr] {
	return func(yield func(netip.Addr) bool) {
		first := addressKey(prefix.Masked().Addr())
		it := txn.NewIterator(crdt.Prefixed(first[:1+prefix.Bits()/8]))
		defer it.Close()
		for it.Seek(first); it.Valid(); it.Next() {
			a, _ := netip.AddrFromSlice(it.Item().Key()[1:])
			if a.Is4() != prefix.Addr().Is4() { // the index mixes the families
				continue
			}
			if !prefix.Contains(a) || !yield(a) {
				return
			}
		}
	}
}

// DeviceAt returns the device that has an address, or an error that wraps ErrNotFound.
func (s *Store) DeviceAt(a netip.Addr) (d model.Device, err error) {
	err = s.View(func(txn snapshot) error {
		id, err := holderOfAddress(txn, a)
		if err != nil {
			return err
		}
		if id == (model.DeviceID{}) {
			return model.ErrNotFound
		}
		e, err := crdt.ReadEntity(txn, refOfDevice(id))
		if err != nil {
			return err
		}
		d, err = deviceOf(txn, refOfDevice(id), e)
		return err
	})
	return d, err
}

// nameAt returns the name of the device that has an address, or ErrNotFound.
func nameAt(r reader, a netip.Addr) (string, error) {
	id, err := holderOfAddress(r, a)
	if err != nil {
		return "", err
	}
	if id == (model.DeviceID{}) {
		return "", model.ErrNotFound
	}
	e, err := crdt.ReadEntity(r, refOfDevice(id))
	if err != nil {
		return "", err
	}
	return string(e.Value(fieldName)), nil
}

// pool returns the pool as this transaction has changed it.
func (t *tx) pool() (Pool, error) {
	if _, err := t.Entity(settingRef(model.SettingPool)); err != nil {
		return Pool{}, err
	}
	ula, _, err := readSetting(t, model.SettingULA)
	if err != nil {
		return Pool{}, err
	}
	return poolOf(t.Stored(settingRef(model.SettingPool)), ula)
}

// poolOf decodes e, the setting "pool". It skips malformed prefixes: they may come from a newer version.
func poolOf(e *entity, ulaText []byte) (p Pool, err error) {
	current, err := model.ParsePool(string(e.Value(fieldValue)))
	if err != nil {
		return p, fmt.Errorf("%w: %w", ErrNoPool, err)
	}
	ula, err := netip.ParsePrefix(string(ulaText))
	if err != nil || !ula.Addr().Is6() || (ula.Bits() != 64 && e.Get(fieldImported) == nil) {
		return p, fmt.Errorf("setting %q is not an IPv6 /64: %w", model.SettingULA, ErrNoPool)
	}
	p.ULA = ula.Masked()
	for i := range e.Cells {
		if text, ok := strings.CutPrefix(e.Cells[i].Field, fieldPrefix); ok && len(e.Cells[i].Value) > 0 {
			if prefix, err := model.ParsePool(text); err == nil {
				p.Prefixes = append(p.Prefixes, prefix)
			}
		}
	}
	p.Imported, p.Own = splitPrefixes(e.Value(fieldImported)), splitPrefixes(e.Value(fieldOwn))
	return p.withImported().With(current), nil
}

// growPool validates a new value of the setting "pool", and records the old and the new prefix. Errors: *PoolError.
func (t *tx) growPool(value string) error {
	was, err := t.pool()
	if errors.Is(err, ErrNoPool) {
		return nil // the cluster is being created
	}
	if err != nil {
		return err
	}
	prefix, err := model.ParsePool(value)
	if err != nil {
		return err
	}
	if len(was.Prefixes) >= maxPrefixes && !slices.Contains(was.Prefixes, prefix) {
		return &model.PoolError{
			Pool:   value,
			Reason: fmt.Sprintf("would exceed the limit of %d pool prefixes per cluster", maxPrefixes),
		}
	}
	o, found, err := t.overlappingNetwork(prefix)
	if err != nil {
		return err
	}
	if found {
		return &model.PoolError{Pool: value, Reason: fmt.Sprintf("overlaps %s (%s)", o.With, o.Other)}
	}
	if b, network, found := t.branches.find(func(q netip.Prefix) bool { return model.Covers(prefix, q) }); found {
		return &model.PoolError{Pool: value, Reason: fmt.Sprintf("overlaps %s behind device %q", network, b.Name)}
	}
	if b, lan, found := t.branches.mappedLAN(prefix); found {
		return &model.PoolError{Pool: value, Reason: fmt.Sprintf("overlaps %s behind device %q", lan, b.Name)}
	}
	for _, a := range was.notForDevices(prefix) {
		if name, err := nameAt(t, a); err == nil {
			return &model.PoolError{
				Pool:   value,
				Reason: fmt.Sprintf("would reserve %s, which is the address of device %q", a, name),
			}
		} else if !errors.Is(err, model.ErrNotFound) {
			return err
		}
	}
	r := settingRef(model.SettingPool)
	for _, text := range []string{was.Prefixes[0].String(), prefix.String()} {
		if t.IsUnchanged(r, fieldPrefix+text, []byte(text)) {
			continue
		}
		if err := t.Put(r, fieldPrefix+text, []byte(text)); err != nil {
			return err
		}
	}
	return nil
}

// Fields of the setting "pool" that an import writes: prefixes, separated by spaces.
const (
	fieldImported = "imported"
	fieldOwn      = "own"
)

// maxPoolBits6 is the length of the smallest IPv6 prefix from which new devices get addresses.
const maxPoolBits6 = 120

// Fit returns the pool that replaces p when a WireGuard server is imported. The arguments are the server's interface
// addresses, with prefix lengths, and the addresses of all its peers. If the server has no free addresses in an IP
// family, new devices keep using the prefix of p. The returned notes tell the user what was guessed or will differ. For
// problems with peer addresses, see [Pool.Sort].
func (p Pool) Fit(server []netip.Prefix, peers []netip.Addr) (fit Pool, notes []string) {
	for _, own := range server {
		switch {
		case fit.isOwn(own.Addr()):
		case !forHosts(own.Addr()) || own.Bits() < model.MinPoolBits || len(fit.Own) == maxAddresses:
			notes = append(notes, fmt.Sprintf("the server's address %s is left out: gateways cannot use it", own))
		default:
			fit.Own = append(fit.Own, own)
			fit.Imported = appendNew(fit.Imported, own.Masked())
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

// makeRoom returns the prefix from which new devices get addresses of one IP family. It takes the first of the server's
// prefixes that is large enough. Failing that, it takes a private network around the addresses of the server or its
// peers, and adds that network to p. Failing that, it returns the fallback prefix.
func (p *Pool) makeRoom(
	family func(netip.Addr) bool, peers []netip.Addr, fallback netip.Prefix,
) (_ netip.Prefix, notes []string) {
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
	clients := filter(filter(peers, family), isPrivate)
	if len(clients) > 0 && !slices.ContainsFunc(clients, network.Contains) {
		network = networkAround(clients) // the server's address may be part of a LAN
	}
	p.Imported = append(slices.DeleteFunc(p.Imported, network.Overlaps), network)
	notes = []string{
		fmt.Sprintf("the server's configuration has no network with free addresses for new devices: assuming %s",
			network),
	}
	if first := GatewayAddress(network); len(own) == 0 && !slices.Contains(peers, first) {
		p.Own = append(p.Own, netip.PrefixFrom(first, first.BitLen()))
		notes[0] += fmt.Sprintf(", and %s as its own address", first)
	}
	return network, notes
}

func hasRoom(q netip.Prefix) bool {
	return model.ValidatePool(q) == nil || (q.Addr().Is6() && q.Bits() <= maxPoolBits6)
}

// networkAround returns the /64 or /24 that contains the first address. The /24 is widened one bit at a time, up to a
// /16, as long as each step includes more of the other addresses.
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

// cover returns a host prefix for each address, like the routes of wg-quick. If there are too many, private addresses
// are aggregated into wider prefixes, and any excess is dropped.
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

// sharedSpace is the range for carrier-grade NAT (RFC 6598). For a tunnel, it can be treated as private.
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
			reason = "is the server's own address"
		case !anyContains(p.Imported, a):
			reason = "is outside the server's networks, and there are too many such addresses"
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
	// Keep the pool's earlier prefixes, because another gateway may be adding a device in one of them. But drop an
	// earlier prefix that overlaps an imported prefix. Imported devices would have addresses in that earlier prefix, so
	// it would wrongly count as still in use.
	for _, q := range filter(was.Prefixes, func(q netip.Prefix) bool { return model.ValidatePool(q) == nil }) {
		fields[fieldPrefix+q.String()] = []byte(q.String())
		if slices.ContainsFunc(p.Imported, q.Overlaps) {
			fields[fieldPrefix+q.String()] = nil
		}
	}
	if err := t.PutChanged(settingRef(model.SettingPool), fields); err != nil || !p.ULA.IsValid() {
		return err
	}
	return t.setSettings(map[string][]byte{model.SettingULA: []byte(p.ULA.String())})
}

// splitPrefixes reads prefixes that are separated by spaces. It skips malformed ones.
func splitPrefixes(value []byte) []netip.Prefix { return splitAddrs(string(value), netip.ParsePrefix) }
