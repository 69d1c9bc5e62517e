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
	"gatemesh/internal/keyed"
	"gatemesh/internal/loop"
	"gatemesh/vpn"
)

// DeviceRoutesConfig configures DeviceRoutes. All fields are required.
type DeviceRoutesConfig struct {
	Self   gateway.ID
	Table  *placement.Table
	Lookup vpn.LookupFunc
	Set    func(...vpn.DeviceRoute) // the engine's SetDeviceRoutes
}

// DeviceRoutes sets the engine's routes to devices that other gateways serve. It caches the prefixes of all devices
// that have a serving gateway, so that a failover needs no store reads.
type DeviceRoutes struct {
	cfg     DeviceRoutesConfig
	changed chan struct{} // capacity 1
	edited  *loop.Pending[model.Key]

	mu       sync.Mutex   // guards the field below
	gateways []gateway.ID // see SetRoutable

	// Only Run uses these.
	devices  *keyed.Set[model.Key, servedDevice]
	routable []gateway.ID
}

type servedDevice struct {
	key      model.Key
	serving  gateway.ID
	via      gateway.ID     // the gateway to which the prefixes are routed; zero: none
	prefixes []netip.Prefix // nil: not read yet, or the device may not connect
}

// NewDeviceRoutes returns DeviceRoutes that know no gateways.
func NewDeviceRoutes(cfg DeviceRoutesConfig) *DeviceRoutes {
	return &DeviceRoutes{
		cfg:     cfg,
		changed: make(chan struct{}, 1),
		edited:  loop.NewPending[model.Key](),
		devices: keyed.NewSet(func(d *servedDevice) model.Key { return d.key }),
	}
}

// SetRoutable sets the other gateways that have a trunk. Devices at any other gateway are unreachable. It retains the
// slice.
func (r *DeviceRoutes) SetRoutable(gateways []gateway.ID) {
	slices.SortFunc(gateways, func(a, b gateway.ID) int { return slices.Compare(a[:], b[:]) })
	r.mu.Lock()
	defer r.mu.Unlock()
	r.gateways = gateways
	loop.Wake(r.changed)
}

// OnChange is the callback for [cluster.Store.Subscribe].
func (r *DeviceRoutes) OnChange(refs []cluster.Ref) { r.Refresh(cluster.DeviceKeys(refs)...) }

// Refresh looks the prefixes of devices up again. It does not block.
func (r *DeviceRoutes) Refresh(keys ...model.Key) { r.edited.Add(keys...) }

// Run updates the routes until ctx ends, then returns nil.
func (r *DeviceRoutes) Run(ctx context.Context) error {
	moved := r.cfg.Table.WatchMoves()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-moved:
		case <-r.changed:
		case <-r.edited.C:
		}
		r.update()
	}
}

// routeChanges are applied together, removals first: a prefix may have passed from one device to another.
type routeChanges struct{ removed, added []vpn.DeviceRoute }

// update applies all pending changes: first for cached devices, then for devices that must be read from the store.
func (r *DeviceRoutes) update() {
	edited := r.edited.Take()
	r.mu.Lock()
	gateways := r.gateways
	r.mu.Unlock()
	var c routeChanges
	var unread []model.Key
	regrouped := !slices.Equal(gateways, r.routable)
	r.routable = gateways
	review := func(d *servedDevice) {
		r.route(&c, d)
		if d.prefixes == nil && len(gateways) > 0 { // a gateway without peers needs no prefixes
			unread = append(unread, d.key)
		}
	}
	for _, m := range r.cfg.Table.TakeMoves() {
		switch d := r.devices.Get(m.Device); {
		case d == nil && m.Gateway.IsZero(), d != nil && d.serving == m.Gateway:
		case d == nil:
			d = &servedDevice{key: m.Device, serving: m.Gateway}
			r.devices.Put(d)
			review(d)
		case m.Gateway.IsZero():
			c.remove(d)
			r.devices.Delete(m.Device)
		default:
			d.serving = m.Gateway
			review(d)
		}
	}
	if regrouped {
		for d := range r.devices.All() {
			review(d)
		}
	}
	r.apply(c)
	r.read(append(unread, edited...))
}

// read looks up the prefixes of devices, and routes them again if they have changed.
func (r *DeviceRoutes) read(keys []model.Key) {
	var c routeChanges
	for _, k := range keys {
		d := r.devices.Get(k)
		if d == nil {
			continue
		}
		if device, _ := r.cfg.Lookup(k); !slices.Equal(device.Addresses, d.prefixes) {
			c.remove(d)
			d.prefixes = device.Addresses
			r.route(&c, d)
		}
	}
	if len(c.removed) > 0 {
		r.keepShared(&c)
	}
	r.apply(c)
}

// keepShared restores a removed route if another device still has the same prefix. For example, a prefix moves from
// device A to device B, and B's change is read first. When A's change is read later, removing A's route would also
// remove B's route.
func (r *DeviceRoutes) keepShared(c *routeChanges) {
	removed := map[netip.Prefix]bool{}
	for _, route := range c.removed {
		for _, p := range route.Prefixes {
			removed[p] = true
		}
	}
	for d := range r.devices.All() {
		if !d.via.IsZero() && slices.ContainsFunc(d.prefixes, func(p netip.Prefix) bool { return removed[p] }) {
			c.added = append(c.added, vpn.DeviceRoute{Prefixes: d.prefixes, Gateway: d.via})
		}
	}
}

// route points a device's route at the device's serving gateway. If the device has moved to this gateway, its old route
// is kept. Until the local session exists, the old route prevents ICMP errors to senders. Afterwards the route is
// harmless, because the local session takes precedence.
func (r *DeviceRoutes) route(c *routeChanges, d *servedDevice) {
	switch {
	case d.serving == r.cfg.Self || d.prefixes == nil:
	case !slices.Contains(r.routable, d.serving):
		c.remove(d)
	case d.via != d.serving:
		d.via = d.serving
		c.added = append(c.added, vpn.DeviceRoute{Prefixes: d.prefixes, Gateway: d.serving})
	}
}

func (c *routeChanges) remove(d *servedDevice) {
	if !d.via.IsZero() {
		d.via = gateway.ID{}
		c.removed = append(c.removed, vpn.DeviceRoute{Prefixes: d.prefixes})
	}
}

func (r *DeviceRoutes) apply(c routeChanges) {
	if changes := append(c.removed, c.added...); len(changes) > 0 {
		r.cfg.Set(changes...)
	}
}
