package service

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/cluster"
)

const (
	indexIdle       = 5 * time.Minute // after which the index is dropped
	maxIndexChanges = 4096            // beyond which reading all devices is as quick
)

// indexedDevice is a device of the store, prepared for searches. It is read only.
type indexedDevice struct {
	cluster.Device // without its preshared key
	file           cluster.DeviceFile
	id             string // its key in base64
	text           string // what a search looks at, in lower case
}

func newIndexedDevice(d cluster.Device, f cluster.DeviceFile) *indexedDevice {
	d.PresharedKey = cluster.Key{}
	text := append(make([]byte, 0, 128), strings.ToLower(d.Name+"\n"+d.Note+"\n"+d.Owner+"\n"+string(d.Tags))...)
	for _, a := range d.Addresses {
		text = a.AppendTo(append(text, '\n'))
	}
	for _, network := range d.Networks {
		text = network.AppendTo(append(text, '\n'))
	}
	return &indexedDevice{d, f, cluster.KeyString(d.Key), string(text)}
}

func byName(a, b *indexedDevice) int {
	if n := strings.Compare(a.Name, b.Name); n != 0 {
		return n
	}
	return slices.Compare(a.Key[:], b.Key[:])
}

// deviceIndex keeps all devices in memory while somebody reads them: about 700 bytes each.
type deviceIndex struct {
	store *cluster.Store

	reading sync.Mutex // guards the fields below; taken before mu
	devices []*indexedDevice
	used    time.Time

	mu      sync.Mutex          // guards changed
	changed map[string]struct{} // IDs of devices that differ from the store; nil: all do
}

// onChange is called by the store before a write is acknowledged, so the next read has it.
func (x *deviceIndex) onChange(refs []cluster.Ref) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, r := range refs {
		if len(x.changed) >= maxIndexChanges {
			x.changed = nil
		}
		if x.changed != nil && r.Kind == "device" {
			x.changed[r.ID] = struct{}{}
		}
	}
}

func (x *deviceIndex) swapChanged(next map[string]struct{}) (last map[string]struct{}) {
	x.mu.Lock()
	defer x.mu.Unlock()
	last, x.changed = x.changed, next
	return last
}

// read returns all devices by name, then key, as the store does. The slice is read only.
func (x *deviceIndex) read() (devices []*indexedDevice, err error) {
	x.reading.Lock()
	defer x.reading.Unlock()
	x.used = time.Now()
	switch changed := x.swapChanged(map[string]struct{}{}); { // first: what changes from now on is read again
	case changed == nil:
		err = x.store.ScanDevices(func(d cluster.Device, f cluster.DeviceFile) { devices = append(devices, newIndexedDevice(d, f)) })
		slices.SortFunc(devices, byName)
	case len(changed) > 0:
		devices, err = x.with(changed)
	default:
		return x.devices, nil
	}
	if err != nil {
		x.swapChanged(nil)
		return nil, err
	}
	x.devices = devices
	return devices, nil
}

// with returns a copy of x.devices in which some are read again.
func (x *deviceIndex) with(changed map[string]struct{}) ([]*indexedDevice, error) {
	var read []*indexedDevice
	for id := range changed {
		k, err := cluster.ParseKey(id)
		if err != nil {
			continue // a newer version's
		}
		d, err := x.store.Device(k)
		if errors.Is(err, cluster.ErrNotFound) {
			continue
		}
		f, err2 := x.store.DeviceFile(k)
		if err = cmp.Or(err, err2); err != nil {
			return nil, err
		}
		read = append(read, newIndexedDevice(d, f))
	}
	slices.SortFunc(read, byName)
	merged := make([]*indexedDevice, 0, len(x.devices)+len(read))
	for _, d := range x.devices {
		for ; len(read) > 0 && byName(read[0], d) < 0; read = read[1:] {
			merged = append(merged, read[0])
		}
		if _, old := changed[d.id]; !old {
			merged = append(merged, d)
		}
	}
	return append(merged, read...), nil
}

// dropIfIdle frees the memory if nobody has read for indexIdle.
func (x *deviceIndex) dropIfIdle() {
	x.reading.Lock()
	defer x.reading.Unlock()
	if time.Since(x.used) >= indexIdle {
		x.devices = nil
		x.swapChanged(nil)
	}
}
