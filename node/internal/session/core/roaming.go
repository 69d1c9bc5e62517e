package core

import (
	"gatemesh/cluster/placement"
	"gatemesh/vpn"
)

// learnRoute handles a Confirmed or Roamed event before its row is written, and returns the device's new Roaming state.
func (c *Core) learnRoute(d *device, e vpn.Event) placement.Roaming {
	last, _ := c.table.Latest(d.key)
	known := last.RoamingAt(e.Endpoint)
	served := last.Gateway == c.self && !last.Released
	invited := d.invited != nil || (served && !last.Proxy.IsZero())
	if e.Kind == vpn.Confirmed && !e.Initiator && !e.Imported {
		invited = c.wasSteered(d)
	} else if e.Endpoint != last.Endpoint && !c.hasBackupPeer(d.key, c.self) {
		invited = false // the device responds from another address, so something else, such as a balancer, led it here
	}
	d.invited = nil
	d.endSearch()
	if vpn.IsStream(e.Endpoint) { // a TCP connection says nothing about how the device roams over UDP
		return known
	}
	row := placement.Session{Device: d.key, Gateway: c.self, Endpoint: e.Endpoint, Local: e.Local, Proxy: e.Proxy}
	onlyPortChanged := e.Endpoint != last.Endpoint && e.Endpoint.Addr() == last.Endpoint.Addr()
	if served && onlyPortChanged && c.mayBeBalanced(row) {
		c.emit(PortChanged{d.key, e.Endpoint.Addr(), c.read.Activity(d.key).RxBytes})
	}
	switch {
	case c.isBalanced(row): // the balancer chose the gateway, not the device
		return placement.RoamingUnknown
	case !row.Proxy.IsZero():
		return c.learnProxied(d, row, last, known)
	// same local address: a virtual address moved, not the device
	case invited && !(e.Local.IsValid() && e.Local == last.Local):
		return known.After(true, c.hasBackupPeer(d.key, c.self))
	case known == placement.Missed: // without a proxy, confirmMiss cannot test the mapping
		return placement.RoamingUnknown
	}
	return known
}

// learnProxied is the part of learnRoute for a device that was heard through a proxy, on the route of the given row.
func (c *Core) learnProxied(d *device, row, last placement.Session, known placement.Roaming) placement.Roaming {
	// the address moved first; the device did not fail to roam
	if c.world.Own.Evacuates() && c.virtualOf(last).Holder == row.Proxy {
		return known
	}
	if !c.maySendDirectly(c.self, row) { // the direct path is not tried
		return known
	}
	// Try the direct path again, because the last attempt may have failed only through a lost datagram.
	open := c.mappings(d.key).has(c.self)
	at := row.Endpoint
	period := vpn.DirectTrial
	switch {
	case last.Gateway != c.self, last.Released: // this gateway has made no attempt yet
	case last.Proxy.IsZero() && !vpn.IsStream(last.Endpoint): // the direct path has worked until now
		at = last.Endpoint
	case !last.Claimed && last.Endpoint == row.Endpoint && !open: // nothing has changed, so one keepalive is enough
		period = 0
	}
	c.tryDirect(row, at, period)
	if period > 0 { // a late reply through the proxy would make the device roam back
		c.repeatKeepalive(d)
	}
	if c.inBurst() { // the response may not have been sent directly
		return known
	}
	// Ignore a NAT mapping that the latest configuration file does not list. The mapping may be left over from the
	// previous file, because it stays open for minutes. A failure to follow that mapping does not show that the client
	// is non-roaming.
	return known.After(false, open && c.fileListsBackup(d.key, c.self))
}

// confirmMiss decides whether a device in state placement.Missed is really non-roaming. It is called for each keepalive
// that a backup peer sends from its known address.
//
// The first attempt to reach the device directly may have failed only because the NAT mapping had expired. The
// keepalive may just have reopened the mapping on the same port, so the first keepalive starts a second attempt. If the
// device still uses its proxy after that attempt, it is marked placement.Fixed.
func (c *Core) confirmMiss(d *device, row placement.Session) {
	if row.Gateway != c.self || row.Claimed {
		return
	}
	to, usable := c.backupRoute(d)
	if row.Proxy.IsZero() || !usable { // there are no two routes to compare
		return
	}
	if r := d.repairing(); r.directRetry.IsZero() {
		r.directRetry = c.now.Add(vpn.DirectTrial)
		c.emit(TryDirect{d.key, to, vpn.DirectTrial})
		c.repeatKeepalive(d)
	} else if a := c.read.Activity(d.key); a.Silence <= c.now.Sub(r.directRetry) && a.Route.Proxy == row.Proxy {
		row.Roaming = placement.Fixed
		c.table.Put(row)
	}
}
