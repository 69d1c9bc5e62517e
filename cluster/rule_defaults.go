package cluster

import "cmp"

// Settings that make up the Defaults. Administrators change them with the rules, not as AdminSettings.
const (
	settingDefaultDevices  = "default-devices"
	settingDefaultNetworks = "default-networks"
)

// Defaults are the verdicts for flows that no rule allows. If a cluster imports a server before it has a rule, no defaults are
// set (the zero value): the server's clients keep reaching each other and all networks.
type Defaults struct {
	Devices  Verdict // between devices, and the networks behind them
	Networks Verdict // from devices and their networks to networks behind gateways, and back from routed networks
}

// FirstDefaults are the defaults of a new cluster.
var FirstDefaults = Defaults{Devices: Deny, Networks: Allow}

// Unset reports whether there are no defaults.
func (d Defaults) Unset() bool { return d == Defaults{} }

// with returns d overridden by the non-empty fields of set. If only one default has been set, the other becomes Allow.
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

// readDefaultsOver returns d overridden by the stored defaults. An unknown value counts as Deny.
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

// putDefaults stores both defaults, so that a later import changes neither. A Deny raises the rank of its cell, so it wins over
// a concurrent Allow.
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
