package cluster

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/dgraph-io/badger/v4"
)

// The value of the setting "pool" is the prefix for new devices. A change also writes the old and the new prefix to
// fields of their own, which are never deleted. So of two concurrent changes one wins the value, as in any setting,
// and both prefixes stay in the pool.
const (
	fieldPrefix = "prefix " // followed by the prefix
	maxPrefixes = 64
	poolFormat  = 2 // gateways of an earlier data format route only the value, as it was at their start
)

// Pool is where the addresses of devices come from.
type Pool struct {
	Prefixes []netip.Prefix // IPv4, at least one; new devices get addresses from the first. They may overlap.
	ULA      netip.Prefix   // IPv6
}

// With returns the pool in which new devices get addresses from prefix.
func (p Pool) With(prefix netip.Prefix) Pool {
	others := filter(p.Prefixes, func(q netip.Prefix) bool { return q != prefix })
	return Pool{append([]netip.Prefix{prefix}, others...), p.ULA}
}

// checkAddress returns why a device cannot have an address, "" if it can.
func (p Pool) checkAddress(a netip.Addr) string {
	prefixes := p.Prefixes
	if !a.Is4() {
		prefixes = []netip.Prefix{p.ULA}
	}
	within := filter(prefixes, func(q netip.Prefix) bool { return q.Contains(a) })
	if len(within) == 0 {
		return "is not in " + joinPrefixes(prefixes, " or ")
	}
	for _, q := range within {
		switch {
		case a == q.Addr(), a == GatewayAddress(q):
			return "is not for devices"
		case a.Is4() && !q.Contains(a.Next()):
			return "is the broadcast address"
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
	err = s.view(func(txn *badger.Txn) error {
		e, err := readShown(snapshot{txn}, settingRef(SettingPool))
		if err == nil {
			p, err = poolOf(snapshot{txn}, e)
		}
		return err
	})
	return p, err
}

// PoolInUse is Pool without the earlier prefixes in which no device has an address: what gateways must route.
func (s *Store) PoolInUse() (Pool, error) {
	p, err := s.Pool()
	if err != nil {
		return p, err
	}
	used := []netip.Prefix{p.Prefixes[0]}
	for _, prefix := range p.Prefixes[1:] {
		if _, err := s.DeviceIn(prefix); err == nil {
			used = append(used, prefix)
		} else if !errors.Is(err, ErrNotFound) {
			return p, err
		}
	}
	return Pool{used, p.ULA}, nil
}

// DeviceIn returns the name of the device with the lowest address in an IPv4 prefix, or ErrNotFound.
func (s *Store) DeviceIn(prefix netip.Prefix) (name string, err error) {
	err = s.view(func(txn *badger.Txn) error {
		first := addressKey(prefix.Masked().Addr())
		it := txn.NewIterator(keysOnly(first[:1+prefix.Bits()/8]))
		defer it.Close()
		if it.Seek(first); it.Valid() {
			// IPv6 addresses begin with fd, so they follow those of any pool.
			if a, _ := netip.AddrFromSlice(it.Item().Key()[1:]); prefix.Contains(a) {
				name, err = nameAt(snapshot{txn}, a)
				return err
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
	e, err := readShown(r, deviceRef(key))
	if err != nil {
		return "", err
	}
	return string(e.value(fieldName)), nil
}

// pool returns the pool as this transaction has changed it.
func (t *tx) pool() (Pool, error) {
	if _, err := t.entity(settingRef(SettingPool)); err != nil {
		return Pool{}, err
	}
	return poolOf(t, t.shown(settingRef(SettingPool)))
}

// poolOf decodes e, the setting "pool". It skips malformed prefixes: they may come from a newer version.
func poolOf(r reader, e *entity) (p Pool, err error) {
	current, err := ParsePool(string(e.value(fieldValue)))
	if err != nil {
		return p, fmt.Errorf("%w: %w", ErrNoPool, err)
	}
	text, _, err := readSetting(r, settingULA)
	if err != nil {
		return p, err
	}
	ula, err := netip.ParsePrefix(string(text))
	if err != nil || ula.Bits() != 64 {
		return p, fmt.Errorf("setting %q is not an IPv6 /64: %w", settingULA, ErrNoPool)
	}
	p.ULA = ula.Masked()
	for i := range e.cells {
		if text, ok := strings.CutPrefix(e.cells[i].field, fieldPrefix); ok {
			if prefix, err := ParsePool(text); err == nil {
				p.Prefixes = append(p.Prefixes, prefix)
			}
		}
	}
	return p.With(current), nil
}

// growPool keeps the prefixes before the setting "pool" gets a new value. Errors: *PoolError, *OldFormatError.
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
	for _, a := range NotForDevices(prefix) {
		if name, err := nameAt(t, a); err == nil {
			return &PoolError{value, fmt.Sprintf("needs %s for itself, the address of device %q", a, name)}
		} else if !errors.Is(err, ErrNotFound) {
			return err
		}
	}
	if err := t.needFormat("a change of the pool", poolFormat); err != nil {
		return err
	}
	r := settingRef(SettingPool)
	for _, text := range []string{was.Prefixes[0].String(), prefix.String()} {
		if t.isUnchanged(r, fieldPrefix+text, []byte(text)) {
			continue
		}
		if err := t.put(r, fieldPrefix+text, []byte(text)); err != nil {
			return err
		}
	}
	return nil
}

// WithoutPrefixes returns the admitted gateways whose version routes only one prefix of the pool.
func (s *Store) WithoutPrefixes() ([]Admission, error) { return s.WithoutFormat(poolFormat) }
