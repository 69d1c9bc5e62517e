package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
)

// The value of the setting "pool" is the prefix for new devices. A change also writes the old and the new prefix to separate
// fields, which only an import clears. So after two concurrent changes one value wins, but both prefixes stay in the pool.
const (
	fieldPrefix = "prefix " // followed by the prefix
	maxPrefixes = 64
)

// Pool holds the prefixes from which device addresses are allocated.
type Pool struct {
	Prefixes []netip.Prefix // at least one; new devices get IPv4 addresses from the first. They may overlap.
	ULA      netip.Prefix   // new devices get IPv6 addresses from it; unique local unless it was imported

	Imported []netip.Prefix // prefixes above that came from an imported server; any family and length
	Own      []netip.Prefix // the imported server's interface addresses, now the gateways': 10.8.0.254/24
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

// Gateway returns the addresses that every gateway has in a prefix, in the form of Own: those of an imported server,
// or else the first host. In an imported prefix there may be none.
func (p Pool) Gateway(prefix netip.Prefix) []netip.Prefix {
	own := filter(p.Own, func(q netip.Prefix) bool { return prefix.Contains(q.Addr()) })
	if len(own) > 0 || slices.Contains(p.Imported, prefix) {
		return own
	}
	return []netip.Prefix{netip.PrefixFrom(GatewayAddress(prefix), prefix.Bits())}
}

// Local returns the addresses in a prefix that are local to a gateway's host: those of [Pool.Gateway], and the broadcast
// addresses of their networks.
func (p Pool) Local(prefix netip.Prefix) (own, broadcasts []netip.Addr) {
	for _, q := range p.Gateway(prefix) {
		own = append(own, q.Addr())
		if q.Addr().Is4() && q.Bits() < 31 { // RFC 3021
			broadcasts = append(broadcasts, Broadcast(q))
		}
	}
	return own, broadcasts
}

// notForDevices returns the addresses of [Pool.Local], and the network address unless an imported peer may have it.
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
		return "is not in " + joinPrefixes(filter(p.All(), func(q netip.Prefix) bool { return q.Addr().Is4() == a.Is4() }), " or ")
	}
	for _, q := range prefixes {
		if !q.Contains(a) {
			continue
		}
		switch own, broadcasts := p.Local(q); {
		case slices.Contains(broadcasts, a):
			return "is the broadcast address"
		case slices.Contains(own, a) || a == q.Addr() && !anyContains(p.Imported, a):
			return "is not for devices"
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

// ParsePool reads a prefix of the pool. The error is a *PoolError.
func ParsePool(s string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(s)
	if err != nil {
		return p, &PoolError{s, "is not a prefix such as 10.77.0.0/16"}
	}
	return p, ValidatePool(p)
}

func checkPool(s string) error {
	var bad *PoolError
	if _, err := ParsePool(s); errors.As(err, &bad) {
		return fmt.Errorf("is %q, which %s", s, bad.Reason)
	}
	return nil
}

// Pool returns the pool with every prefix that it has ever had, or an error that wraps ErrNoPool.
func (s *Store) Pool() (p Pool, err error) {
	err = s.View(func(txn snapshot) error {
		e, err := crdt.ReadShown(txn, settingRef(SettingPool))
		if err == nil {
			p, err = poolOf(txn, e)
		}
		return err
	})
	return p, err
}

// PoolInUse is like Pool, but omits former prefixes in which no device has an address. Gateways must route the result.
func (s *Store) PoolInUse() (Pool, error) {
	p, err := s.Pool()
	if err != nil {
		return p, err
	}
	var used []netip.Prefix
	for _, prefix := range p.Prefixes {
		if _, err := s.DeviceIn(prefix); err == nil {
			used = append(used, prefix)
		} else if !errors.Is(err, ErrNotFound) {
			return p, err
		}
	}
	// Imported devices may use any address of their server, also one in a prefix without devices.
	imported := func(q netip.Prefix) bool { return slices.Contains(p.Imported, q) }
	serverInUse := slices.ContainsFunc(used, imported)
	p.Prefixes = filter(p.Prefixes, func(q netip.Prefix) bool {
		return q == p.Prefixes[0] || slices.Contains(used, q) || (serverInUse || q.Addr().Is6()) && imported(q) && len(p.Gateway(q)) > 0
	})
	return p, nil
}

// DeviceIn returns the name of the device with the lowest address in a prefix, or ErrNotFound.
func (s *Store) DeviceIn(prefix netip.Prefix) (name string, err error) {
	err = s.View(func(txn snapshot) error {
		first := addressKey(prefix.Masked().Addr())
		it := txn.NewIterator(crdt.KeysOnly(first[:1+prefix.Bits()/8]))
		defer it.Close()
		for it.Seek(first); it.Valid(); it.Next() {
			a, _ := netip.AddrFromSlice(it.Item().Key()[1:])
			if prefix.Contains(a) {
				name, err = nameAt(txn, a)
				return err
			}
			if a.Is4() == prefix.Addr().Is4() { // the index mixes the families
				break
			}
		}
		return ErrNotFound
	})
	return name, err
}

// nameAt returns the name of the device that has an address, or ErrNotFound.
func nameAt(r reader, a netip.Addr) (string, error) {
	key, err := ownerOfAddress(r, a)
	if err != nil {
		return "", err
	}
	if key == (Key{}) {
		return "", ErrNotFound
	}
	e, err := crdt.ReadShown(r, deviceRef(key))
	if err != nil {
		return "", err
	}
	return string(e.Value(fieldName)), nil
}

// pool returns the pool as this transaction has changed it.
func (t *tx) pool() (Pool, error) {
	if _, err := t.Entity(settingRef(SettingPool)); err != nil {
		return Pool{}, err
	}
	return poolOf(t, t.Shown(settingRef(SettingPool)))
}

// poolOf decodes e, the setting "pool". It skips malformed prefixes: they may come from a newer version.
func poolOf(r reader, e *entity) (p Pool, err error) {
	current, err := ParsePool(string(e.Value(fieldValue)))
	if err != nil {
		return p, fmt.Errorf("%w: %w", ErrNoPool, err)
	}
	text, _, err := readSetting(r, settingULA)
	if err != nil {
		return p, err
	}
	ula, err := netip.ParsePrefix(string(text))
	if err != nil || !ula.Addr().Is6() || ula.Bits() != 64 && e.Get(fieldImported) == nil {
		return p, fmt.Errorf("setting %q is not an IPv6 /64: %w", settingULA, ErrNoPool)
	}
	p.ULA = ula.Masked()
	for i := range e.Cells {
		if text, ok := strings.CutPrefix(e.Cells[i].Field, fieldPrefix); ok && len(e.Cells[i].Value) > 0 {
			if prefix, err := ParsePool(text); err == nil {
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
	prefix, err := ParsePool(value)
	if err != nil {
		return err
	}
	if len(was.Prefixes) >= maxPrefixes && !slices.Contains(was.Prefixes, prefix) {
		return &PoolError{value, fmt.Sprintf("is one more than the %d prefixes that a cluster can have", maxPrefixes)}
	}
	if o, found, err := t.overlappingNetwork(prefix); err != nil || found {
		return cmp.Or[error](err, &PoolError{value, fmt.Sprintf("overlaps %s (%s)", o.With, o.Other)})
	}
	if b, network, found := t.branches.find(func(q netip.Prefix) bool { return Covers(prefix, q) }); found {
		return &PoolError{value, fmt.Sprintf("overlaps %s behind device %q", network, b.Name)}
	}
	if b, lan, found := t.branches.mappedLAN(prefix); found {
		return &PoolError{value, fmt.Sprintf("overlaps %s behind device %q", lan, b.Name)}
	}
	for _, a := range was.notForDevices(prefix) {
		if name, err := nameAt(t, a); err == nil {
			return &PoolError{value, fmt.Sprintf("needs %s for itself, the address of device %q", a, name)}
		} else if !errors.Is(err, ErrNotFound) {
			return err
		}
	}
	r := settingRef(SettingPool)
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
