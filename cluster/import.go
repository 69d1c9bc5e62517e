package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

const importBegun, importDone = "begun", "done"

// ErrRetiredKey means that the cluster once used the server's key and has permanently retired it.
var ErrRetiredKey = errors.New("this cluster has retired the server's key")

// Import describes a WireGuard server to import.
type Import struct {
	PublicKey  model.Key
	PrivateKey model.Key // zero if unknown, which only CheckImport accepts
	Pool       Pool      // from [Pool.Fit]
	Settings   map[string][]byte
	Defaults   model.Defaults // of the access rules; "": unchanged
	Devices    []DesiredDevice
	Networks   []model.Network      // must pass [model.Network.Check]; each replaces a network with the same name
	Gateway    func(*model.Gateway) // edits this gateway's record, as in EditGateway; may be nil
}

// ImportState describes the cluster's last import. It is zero if there was none.
type ImportState struct {
	PublicKey model.Key // public key of the imported server
	Done      bool      // false if the import is running or was interrupted
}

// HasDevicesError says that a cluster has devices, which an import would lock out by replacing its key.
type HasDevicesError struct {
	Device string // name of one of the devices, or "" if unknown
}

func (e *HasDevicesError) Error() string {
	const text = "this cluster has devices, and the import would replace the WireGuard key that they use"
	if e.Device == "" {
		return text
	}
	return fmt.Sprintf("%s: for example %q", text, e.Device)
}

// ImportState returns the cluster's last import.
func (s *Store) ImportState() ImportState {
	value, _ := s.Setting(model.SettingImport)
	return parseImportState(value)
}

func parseImportState(value []byte) ImportState {
	phase, key, _ := strings.Cut(string(value), " ")
	return ImportState{keyOfText(key), phase == importDone}
}

// Check validates the devices independently of any cluster. Errors: those of PlanDevices.
func (im *Import) Check() error {
	_, err := checkDesired(im.Devices, im.Pool)
	return err
}

// CheckImport returns the error with which Import would reject im. It writes nothing.
func (s *Store) CheckImport(im *Import) error {
	_, err := s.planImport(im)
	return err
}

// planImport returns the edits of an import. The cluster must have no devices, except from an interrupted import of the
// same server.
func (s *Store) planImport(im *Import) ([]DeviceEdit, error) {
	state := s.ImportState()
	r := s.Keyring()
	if r.wasRetired(im.PrivateKey, s.Epochs().Chain) {
		return nil, ErrRetiredKey
	}
	servers := map[model.Key]bool{}
	for _, d := range im.Devices {
		servers[d.Key] = true
	}
	var have []model.Device
	for _, d := range s.Devices() {
		if state != (ImportState{PublicKey: im.PublicKey}) || !servers[d.Key] {
			return nil, &HasDevicesError{d.Name}
		}
		have = append(have, d.Device)
	}
	edits, err := PlanDevices(have, im.Devices, im.Pool)
	for i := range edits {
		edits[i].imported = true
	}
	return edits, err
}

// Import imports a server into this cluster, which must have no devices. It takes several transactions. After a
// failure, calling Import again completes the import. The server's key is written first, so that devices added
// meanwhile get that key. The pool is written last, so that no gateway can reserve the address of a peer that has not
// been imported yet.
//
// Errors: *HasDevicesError, ErrRetiredKey, and those of PlanDevices and Apply.
func (w Writer) Import(ctx context.Context, im *Import) error {
	if err := w.beginImport(ctx, im); err != nil {
		return err
	}
	return w.endImport(ctx, im)
}

// mark returns the setting that records a phase of the import.
func (im *Import) mark(phase string) map[string][]byte {
	return map[string][]byte{model.SettingImport: []byte(phase + " " + KeyText(im.PublicKey))}
}

// beginImport writes the key and the devices. The rules' defaults are written with the key, so no gateway knows a device
// without them.
func (w Writer) beginImport(ctx context.Context, im *Import) error {
	if im.PrivateKey == (model.Key{}) || PublicKeyOf(im.PrivateKey) != im.PublicKey {
		return fmt.Errorf("%w: the private key does not match the public key", model.ErrInvalidKey)
	}
	edits, err := w.store.planImport(im)
	if err != nil {
		return err
	}
	steps := []step{func(t *tx) error {
		was, _, err := readSetting(t, model.SettingImport)
		n, err2 := crdt.ReadNumber(t, metaDevices)
		if err := errors.Join(err, err2); err != nil {
			return err
		}
		if n > 0 && !slices.Equal(was, im.mark(importBegun)[model.SettingImport]) { // a device was added since the plan
			return &HasDevicesError{}
		}
		if err := w.store.installKey(t, im.PrivateKey); err != nil {
			return err
		}
		if err := t.setSettings(im.mark(importBegun)); err != nil {
			return err
		}
		if im.Defaults.Unset() {
			return nil
		}
		return t.putDefaults(im.Defaults)
	}}
	if im.Gateway != nil {
		steps = append(steps, func(t *tx) error { return t.editGateway(w.store.node, im.Gateway) })
	}
	return w.updateAll(ctx, append(steps, w.store.editSteps(edits)...))
}

// endImport writes the pool, the networks and the settings. It fails with ErrDevicesChanged if another gateway has
// meanwhile begun to import a different server, or has given the address of an imported device to another device.
func (w Writer) endImport(ctx context.Context, im *Import) error {
	settings := im.mark(importDone)
	maps.Copy(settings, im.Settings)
	return w.update(ctx, func(t *tx) error {
		mark, err := t.Entity(settingRef(model.SettingImport)) // this transaction may have written it
		if err != nil {
			return err
		}
		if parseImportState(mark.Value(fieldValue)).PublicKey != im.PublicKey {
			return fmt.Errorf("%w: another gateway is importing a different server", ErrDevicesChanged)
		}
		if w.store.CountDevices() > len(im.Devices) {
			for _, want := range im.Devices {
				if d, err := w.store.Device(want.Key); err == nil && want.ChangesAddresses(&d) {
					return fmt.Errorf("%w: %q has lost its address to another device", ErrDevicesChanged, want.Name)
				}
			}
		}
		if err := t.installPool(im.Pool); err != nil {
			return err
		}
		for _, n := range im.Networks {
			if _, err := t.putNetwork(n); err != nil {
				return err
			}
		}
		return t.setSettings(settings)
	})
}

// installKey makes a private key the cluster's only WireGuard key.
func (s *Store) installKey(t *tx, secret model.Key) error {
	v, r, err := t.keyring()
	if err != nil {
		return err
	}
	k, err := s.newKey(&v, &r, WireGuardKey, false)
	if err != nil {
		return err
	}
	k.Secret = secret
	k.ID = KeyIDOf(WireGuardKey, secret)
	if r.wasRetired(secret, v.Chain) {
		return ErrRetiredKey
	}
	valid := r.Of(WireGuardKey)
	others := filter(valid, func(o SharedKey) bool { return o.ID != k.ID })
	if len(others) == len(valid) {
		if err := t.addKey(&k); err != nil {
			return err
		}
	}
	return t.removeKeys(others)
}
