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
	file           *cluster.DeviceFile
	id             string // its key in base64
	addresses      []string
}

func newIndexedDevice(d cluster.Device, f *cluster.DeviceFile) *indexedDevice {
	d.PresharedKey = cluster.Key{}
	return &indexedDevice{d, f, cluster.KeyString(d.Key), addressTexts(d)}
}

func addressTexts(d cluster.Device) []string {
	texts := make([]string, len(d.Addresses))
	for i, a := range d.Addresses {
		texts[i] = a.String()
	}
	return texts
}

func byName(a, b *indexedDevice) int {
	if n := strings.Compare(a.Name, b.Name); n != 0 {
		return n
	}
	return slices.Compare(a.Key[:], b.Key[:])
}

// deviceIndex keeps all devices in memory while somebody reads them: about 600 bytes each.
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
		devices, err = x.readAll()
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

// readAll reads the store on two cores.
func (x *deviceIndex) readAll() ([]*indexedDevice, error) {
	var a, b []*indexedDevice
	into := func(half *[]*indexedDevice) func(cluster.Device, *cluster.DeviceFile) {
		return func(d cluster.Device, f *cluster.DeviceFile) { *half = append(*half, newIndexedDevice(d, f)) }
	}
	if err := x.store.ScanDevices(into(&a), into(&b)); err != nil {
		return nil, err
	}
	var sorting sync.WaitGroup
	sorting.Go(func() { slices.SortFunc(a, byName) })
	slices.SortFunc(b, byName)
	sorting.Wait()
	return mergeByName(a, b), nil
}

// mergeByName returns the devices of two sorted lists in a new one.
func mergeByName(a, b []*indexedDevice) []*indexedDevice {
	merged := make([]*indexedDevice, 0, len(a)+len(b))
	for _, d := range a {
		for ; len(b) > 0 && byName(b[0], d) < 0; b = b[1:] {
			merged = append(merged, b[0])
		}
		merged = append(merged, d)
	}
	return append(merged, b...)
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
		read = append(read, newIndexedDevice(d, &f))
	}
	slices.SortFunc(read, byName)
	kept := slices.DeleteFunc(slices.Clone(x.devices), func(d *indexedDevice) bool { _, old := changed[d.id]; return old })
	return mergeByName(kept, read), nil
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
