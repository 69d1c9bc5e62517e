package devices

import (
	"net/netip"

	"gatemesh/cluster/model"
)

// LastHeardFrom returns the devices whose last known endpoint has an address, whether or not they are still connected.
func (c *Collector) LastHeardFrom(a netip.Addr) (keys []model.Key, err error) {
	routes, err := c.cfg.Store.LastRoutes() // for the devices that the session table no longer has
	if err != nil {
		return nil, err
	}
	return c.cfg.Store.DevicesWhere(func(d *model.DeviceRecord) bool {
		endpoint := routes[d.Key].Endpoint
		if row, ok := c.table.LastHeard(d.Key); ok && row.Endpoint.IsValid() {
			endpoint = row.Endpoint
		}
		return endpoint.Addr().Unmap() == a.Unmap()
	}), nil
}
