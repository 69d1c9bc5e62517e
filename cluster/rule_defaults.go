package cluster

import "cmp"

// Settings that make up the Defaults. Administrators change them with the rules, not as AdminSettings.
const (
	settingDefaultDevices  = "default-devices"
	settingDefaultNetworks = "default-networks"
)

// Defaults say what happens to flows that no rule allows. A cluster that has imported a server before it had a rule has
// the zero value until an administrator sets a default: the server's clients go on reaching each other and all networks.
type Defaults struct {
	Devices  Verdict // between devices, and the networks behind them
	Networks Verdict // from those to what lies behind gateways, and from routed networks to those
}

// FirstDefaults are those of a new cluster.
var FirstDefaults = Defaults{Devices: Deny, Networks: Allow}

// Unset reports whether there are no defaults.
func (d Defaults) Unset() bool { return d == Defaults{} }

// with returns the defaults after some were set. A first one leaves the other as things were: allowed.
func (d Defaults) with(set Defaults) Defaults {
	if set.Unset() {
		return d
	}
	return Defaults{cmp.Or(set.Devices, d.Devices, Allow), cmp.Or(set.Networks, d.Networks, Allow)}
}

func isDefault(setting string) bool {
	return setting == settingDefaultDevices || setting == settingDefaultNetworks
}

// DefaultsAfterImport returns the defaults that an import would leave: the zero value, unless a rule or a default was written.
func (s *Store) DefaultsAfterImport() (d Defaults, err error) {
	err = s.View(func(txn snapshot) error {
		d, err = readDefaultsOver(txn, Defaults{})
		return err
	})
	return d, err
}

func readDefaults(r reader) (Defaults, error) {
	_, imported, err := readSetting(r, SettingImport)
	first := FirstDefaults
	if imported {
		first = Defaults{}
	}
	d, failed := readDefaultsOver(r, first)
	return d, cmp.Or(err, failed)
}

// readDefaultsOver returns d with the defaults that are stored. It takes what it cannot read for Deny.
func readDefaultsOver(r reader, d Defaults) (_ Defaults, err error) {
	read := func(name string) (v Verdict) {
		value, ok, failed := readSetting(r, name)
		err = cmp.Or(err, failed)
		switch {
		case !ok:
			return ""
		case Verdict(value) == Allow:
			return Allow
		}
		return Deny
	}
	d = d.with(Defaults{read(settingDefaultDevices), read(settingDefaultNetworks)})
	return d, err
}

// putDefaults stores both, so that a later import changes neither. A Deny raises the rank of its cell: it wins over an
// Allow that is written elsewhere at the same time.
func (t *tx) putDefaults(set Defaults) error {
	was, err := readDefaults(t)
	if err != nil {
		return err
	}
	is := was.with(set)
	if is.Unset() {
		return nil
	}
	return cmp.Or(t.putDefault(settingDefaultDevices, is.Devices), t.putDefault(settingDefaultNetworks, is.Networks))
}

func (t *tx) putDefault(name string, v Verdict) error {
	e, err := t.Entity(settingRef(name))
	if err != nil || t.IsUnchanged(settingRef(name), fieldValue, []byte(v)) {
		return err
	}
	c := cell{Field: fieldValue, Value: []byte(v)}
	if v == Deny {
		c.Rank = 1
		if old := e.Get(fieldValue); old != nil {
			c.Rank += old.Rank
		}
	}
	return t.Write(settingRef(name), c)
}
