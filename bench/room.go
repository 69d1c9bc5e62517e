package bench

import (
	"net/netip"

	"gatemesh/node/api"
)

// A roomLimit is what keeps a search for the capacity of a running cluster below Config.Devices. It is also a value of
// Result.LimitedBy.
type roomLimit string

const (
	noLimit       roomLimit = ""
	capacityLimit roomLimit = "configured_capacity"
	poolLimit     roomLimit = "pool"
)

const (
	spareShare        = 10 // one in so many free places is left for devices that are added during the run
	reservedAddresses = 3  // of a pool: network, gateways, broadcast
)

// reason returns why the search stops, as the end of a sentence.
func (l roomLimit) reason() string {
	if l == poolLimit {
		return "to leave addresses of the pool for real devices"
	}
	return "to leave room for real devices and a failover"
}

// remedy returns a hint that says how to lift the limit.
func (l roomLimit) remedy() string {
	if l == poolLimit {
		return "add a larger pool with `gatemesh cluster set pool PREFIX`"
	}
	return "raise the gateways' capacity with `gatemesh gateway set NAME --capacity N`"
}

// fit lowers the devices of a Capacity run to the room that a running cluster can spare, which may be 0. It returns
// any other Config unchanged, with noLimit.
func (c *Cluster) fit(cfg Config) (Config, roomLimit) {
	if cfg.Kind != Capacity || c.own != nil {
		return cfg, noLimit
	}
	limit := capacityLimit
	room := freePlaces(c.members, c.status.Devices)
	if addresses, known := freeAddresses(c.status); known && addresses < room {
		limit = poolLimit
		room = addresses
	}
	room = max(0, room-room/spareShare)
	if cfg.Devices <= room {
		return cfg, noLimit
	}
	cfg.Devices = room
	cfg.From = min(cfg.From, room)
	return cfg, limit
}

// freePlaces returns how many more devices the gateways could serve if all the cluster's devices connected and the
// largest gateway failed. A single gateway has no failover, so all of its capacity counts. The result may be negative.
func freePlaces(gateways []api.Gateway, devices int) int {
	var serving, capacity, largest, sessions int
	for _, g := range gateways {
		sessions += g.Sessions
		if takesDevices(g) {
			serving++
			capacity += g.Capacity
			largest = max(largest, g.Capacity)
		}
	}
	if serving > 1 {
		capacity -= largest
	}
	return capacity - max(devices, sessions)
}

// freeAddresses returns the least number of free addresses in the pool. It assumes that every device has its address
// there. The result known is false if the pool is no IPv4 prefix.
func freeAddresses(st api.Status) (free int, known bool) {
	pool, err := netip.ParsePrefix(st.Pool)
	if err != nil || !pool.Addr().Is4() {
		return 0, false
	}
	size := 1<<min(32-pool.Bits(), 30) - reservedAddresses // 30 bits fit into any int
	return size - st.Devices, true
}
