package network

import (
	"context"
	"net/netip"
	"slices"
	"sync"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/vpn"
)

// OwnersConfig configures Owners. All fields are required.
type OwnersConfig struct {
	Self   gateway.ID
	Table  *placement.Table
	Lookup vpn.LookupFunc
	Set    func(...vpn.Owner) // the engine's SetOwners
}

// Owners sets the engine's routes to devices that other gateways serve. It caches the prefixes of all devices that have
// an owner, so that a failover needs no store reads.
type Owners struct {
	cfg     OwnersConfig
	changed chan struct{} // capacity 1

	mu       sync.Mutex // guards the fields below
	edited   []model.Key
	gateways []gateway.ID // see SetRoutable

	// Only Run uses these.
	devices  map[model.Key]*ownedDevice
	routable []gateway.ID
}

type ownedDevice struct {
	owner    gateway.ID
	via      gateway.ID     // the gateway to which the prefixes are routed; zero: none
	prefixes []netip.Prefix // nil: not read yet, or the device may not connect
}

// NewOwners returns an Owners that knows no gateways.
func NewOwners(cfg OwnersConfig) *Owners {
	return &Owners{cfg: cfg, changed: make(chan struct{}, 1), devices: map[model.Key]*ownedDevice{}}
}

// SetRoutable sets the other gateways that have a trunk. Devices at any other gateway are unreachable. It retains the
// slice.
func (o *Owners) SetRoutable(gateways []gateway.ID) {
	slices.SortFunc(gateways, func(a, b gateway.ID) int { return slices.Compare(a[:], b[:]) })
	o.mu.Lock()
	defer o.mu.Unlock()
	o.gateways = gateways
	loop.Wake(o.changed)
}

// OnChange is the callback for [cluster.Store.Subscribe].
func (o *Owners) OnChange(refs []cluster.Ref) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if keys := cluster.DeviceKeys(refs); len(keys) > 0 {
		o.edited = append(o.edited, keys...)
		loop.Wake(o.changed)
	}
}

// Run updates the routes until ctx ends, then returns nil.
func (o *Owners) Run(ctx context.Context) error {
	moved := o.cfg.Table.WatchMoves()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-moved:
		case <-o.changed:
		}
		o.update()
	}
}

// routeChanges are applied together, removals first: a prefix may have passed from one device to another.
type routeChanges struct{ removed, added []vpn.Owner }

// update applies all pending changes: first for cached devices, then for devices that must be read from the store.
func (o *Owners) update() {
	o.mu.Lock()
	edited := o.edited
	gateways := o.gateways
	o.edited = nil
	o.mu.Unlock()
	var c routeChanges
	var unread []model.Key
	regrouped := !slices.Equal(gateways, o.routable)
	o.routable = gateways
	review := func(k model.Key, d *ownedDevice) {
		o.route(&c, d)
		if d.prefixes == nil && len(gateways) > 0 { // a gateway without peers needs no prefixes
			unread = append(unread, k)
		}
	}
	for _, m := range o.cfg.Table.TakeMoves() {
		switch d := o.devices[m.Device]; {
		case d == nil && m.Owner.IsZero(), d != nil && d.owner == m.Owner:
		case d == nil:
			o.devices[m.Device] = &ownedDevice{owner: m.Owner}
			review(m.Device, o.devices[m.Device])
		case m.Owner.IsZero():
			c.remove(d)
			delete(o.devices, m.Device)
		default:
			d.owner = m.Owner
			review(m.Device, d)
		}
	}
	if regrouped {
		for k, d := range o.devices {
			review(k, d)
		}
	}
	o.apply(c)
	o.read(append(unread, edited...))
}

// read looks up the prefixes of devices, and routes them again if they have changed.
func (o *Owners) read(keys []model.Key) {
	var c routeChanges
	for _, k := range keys {
		d := o.devices[k]
		if d == nil {
			continue
		}
		if device, _ := o.cfg.Lookup(k); !slices.Equal(device.Addresses, d.prefixes) {
			c.remove(d)
			d.prefixes = device.Addresses
			o.route(&c, d)
		}
	}
	if len(c.removed) > 0 {
		o.keepShared(&c)
	}
	o.apply(c)
}

// keepShared restores a removed route if another device still has the same prefix. For example, a prefix moves from
// device A to device B, and B's change is read first. When A's change is read later, removing A's route would also
// remove B's route.
func (o *Owners) keepShared(c *routeChanges) {
	removed := map[netip.Prefix]bool{}
	for _, r := range c.removed {
		for _, p := range r.Prefixes {
			removed[p] = true
		}
	}
	for _, d := range o.devices {
		if !d.via.IsZero() && slices.ContainsFunc(d.prefixes, func(p netip.Prefix) bool { return removed[p] }) {
			c.added = append(c.added, vpn.Owner{Prefixes: d.prefixes, Gateway: d.via})
		}
	}
}

// route points a device's route at the device's owner. If the device has moved to this gateway, its old route is kept.
// Until the local session exists, the old route prevents ICMP errors to senders. Afterwards the route is harmless,
// because the local session takes precedence.
func (o *Owners) route(c *routeChanges, d *ownedDevice) {
	switch {
	case d.owner == o.cfg.Self || d.prefixes == nil:
	case !slices.Contains(o.routable, d.owner):
		c.remove(d)
	case d.via != d.owner:
		d.via = d.owner
		c.added = append(c.added, vpn.Owner{Prefixes: d.prefixes, Gateway: d.owner})
	}
}

func (c *routeChanges) remove(d *ownedDevice) {
	if !d.via.IsZero() {
		d.via = gateway.ID{}
		c.removed = append(c.removed, vpn.Owner{Prefixes: d.prefixes})
	}
}

func (o *Owners) apply(c routeChanges) {
	if changes := append(c.removed, c.added...); len(changes) > 0 {
		o.cfg.Set(changes...)
	}
}
