package core

import (
	"net/netip"
	"slices"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/wgconf"
	"gatemesh/vpn"
)

// onBackupPeer records the NAT mapping of a device's backup peer, and checks whether the device needs help.
func (c *Core) onBackupPeer(e BackupPeerEvent) {
	if e.PayloadTo.IsValid() && !wgconf.Unused.Contains(e.PayloadTo) { // the file routes nothing else to a backup peer
		c.emit(FileMisread(e.Device))
	}
	if e.Endpoint.Addr().Zone() != "" {
		return // a mapping cannot store an IPv6 zone, and a link-local device needs no mapping
	}
	was, wasOpen := c.mappings(e.Device).address(c.self)
	changed := c.setPath(e.Device, c.self, e.Endpoint)
	if !e.Endpoint.IsValid() {
		return
	}
	booted := e.NewKeys && !e.Rekey
	c.heardBackupPeer(booted)
	row, served := c.table.Serving(e.Device)
	ordinary := !changed && !booted
	if ordinary && served && c.isLeftToPeer(row) {
		return // a keepalive, for which the device needs no record
	}
	d := c.device(e.Device)
	direct, usable := vpn.Route{}, false
	if changed || booted { // resend our handshake response: it may have gone to the wrong port, or come too early
		direct, usable = c.backupRoute(d)
		if usable {
			c.repeatResponse(d, direct)
			c.emit(TryDirect{d.key, direct, vpn.DirectTrial})
		}
	} else if row.Roaming == placement.Missed {
		c.confirmMiss(d, row)
	}
	if e.Rekey && c.mayHideReboot(d) {
		c.setDeviceTimer(d, timerReboot, keepaliveWait)
	}
	silent := row.Gateway == c.self && !c.heardWithin(d.key, SilentAfter)
	callsInVain := d.phase.sends() && d.unanswered
	switch {
	case booted:
		c.reportChange(d.key, e.Initiated.UnixMilli())
		c.noteBoot(d, c.self, e.Initiated.UnixMilli(), wasOpen)
	case !served, !c.lives(row.Gateway): // the device is online, and nobody serves it
		c.notePresence(d, presence{})
	case changed && row.Claimed: // the claim may go to the device's former address
		c.notePresence(d, presence{})
	case row.Gateway == c.self && hasMoved(was.Addr(), e.Endpoint.Addr(), row.Endpoint.Addr(), silent):
		c.notePresence(d, presence{moved: true})
	case changed && callsInVain && usable: // the initiations go to a mapping that the NAT has forgotten
		c.handshake(d, AtBackupPeer, direct)
	case silent:
		c.suspectReload(d, row)
	}
}

// isLeftToPeer reports whether the row's gateway is a live peer, and this gateway has no keys for the row's device.
func (c *Core) isLeftToPeer(row placement.Session) bool {
	if row.Gateway == c.self || !c.lives(row.Gateway) {
		return false
	}
	return c.peek(row.Device).phase == None
}

// suspectReload notes a presence for one of this gateway's devices, if the endpoint in the device's file may be dead. A
// reload of the file, as by `wg syncconf`, restores that endpoint without a handshake. Only the backup peers are heard
// from then on, and from a new port unless the file sets one. So the signs of a reload are a silent session, and a NAT
// mapping that changes its port.
//
// A healthy device shows these signs too. So unless the endpoint is known to belong to a dead gateway, the handshake
// must not be able to teach the device an unsafe address.
func (c *Core) suspectReload(d *device, row placement.Session) {
	f := c.fileOf(d.key)
	if f.Client != nil || c.lives(f.Gateway) || c.isVirtual(endpointIn(f)) {
		return
	}
	unsafe := func(n gateway.ID) bool { return !c.maySendDirectly(n, row) }
	if !f.Gateway.IsZero() || !slices.ContainsFunc(c.liveMappings(d.key), unsafe) {
		c.notePresence(d, presence{deadEndpoint: true})
	}
}

// hasMoved reports whether a device has changed networks while its session still has the old address. The arguments
// "was" and "is" are the previous and the current address of the device's backup peer.
func hasMoved(was, is, session netip.Addr, silent bool) bool {
	if is == session || is.BitLen() != session.BitLen() {
		return false // a device with both IP versions has two addresses in one network
	}
	// The addresses also differ behind a balancer, so a second sign is needed.
	if !was.IsValid() {
		return silent
	}
	return was != is
}

// backupRoute returns the route through this gateway's NAT mapping for a device, and whether this gateway may use it.
func (c *Core) backupRoute(d *device) (to vpn.Route, ok bool) {
	at, open := c.mappings(d.key).address(c.self)
	row, known := c.table.Latest(d.key)
	if !known || (row.Released && !c.lives(row.Entry())) { // the device is reconnecting, and any gateway may respond
		row = placement.Session{Device: d.key, Gateway: c.self}
	}
	row.Endpoint = at
	return c.directTo(row, at), open && c.maySendDirectly(c.self, row)
}

// answerAtBackupPeer sends a handshake response a second time, to the backup peer's NAT mapping, if the first copy went
// to a different address. Either address may fail. Behind a symmetric NAT, the initiation's source address is open only
// to the gateway that received the initiation. And the NAT mapping is stale if the device has rebooted since opening
// it.
func (c *Core) answerAtBackupPeer(d *device, answered netip.AddrPort) {
	if c.addressOf(d.key, answered) == answered || vpn.IsStream(answered) {
		return
	}
	if to, ok := c.backupRoute(d); ok {
		c.repeatResponse(d, to)
	}
}

// repeatResponse sends an unconfirmed response again, on another route. In a reconnect burst it does so only if the
// first copy could not take a certain route; see certainRoute.
func (c *Core) repeatResponse(d *device, to vpn.Route) {
	if !c.inBurst() || (c.wasSteered(d) && !c.canProxy(d.steeredBy)) {
		c.emit(RepeatResponse{d.key, to})
	}
}

// maxGuesses bounds the initiations that one keepalive with an unknown index causes.
const maxGuesses = 4

// guessBackupPeers identifies the senders of keepalives with an unknown index. They come from devices that moved while
// this gateway restarted. It starts a handshake with each device that could have sent a keepalive: a device that has no
// NAT mapping here, and that another gateway sees at the keepalive's IP address. A wrong guess is harmless, because
// only the right device can respond.
func (c *Core) guessBackupPeers(from []netip.AddrPort) {
	byHost := map[netip.Addr][]netip.AddrPort{}
	guesses := map[netip.AddrPort]int{}
	for _, at := range from {
		byHost[at.Addr()] = append(byHost[at.Addr()], at)
	}
	var rows []placement.Session
	for row := range c.table.Served() {
		if byHost[row.Endpoint.Addr()] != nil {
			rows = append(rows, row)
		}
	}
	for mappings := range c.paths.All() { // the session may not have followed the device
		i := slices.IndexFunc(mappings.open, func(p path) bool { return byHost[p.addr().Addr()] != nil })
		if i >= 0 && byHost[c.rowOf(mappings.device).Endpoint.Addr()] == nil {
			rows = append(rows, placement.Session{Device: mappings.device, Endpoint: mappings.open[i].addr()})
		}
	}
	slices.SortFunc(rows, func(a, b placement.Session) int { return compareKeys(a.Device, b.Device) })
	for _, row := range rows {
		near := byHost[row.Endpoint.Addr()]
		at := near[max(0, slices.Index(near, row.Endpoint))]
		if !c.read.Activity(row.Device).HasBackupPeer &&
			guesses[at] < maxGuesses && c.hasBackupPeer(row.Device, c.self) {
			guesses[at]++
			c.emit(ResumeBackupPeer{Device: row.Device, Endpoint: at})
		}
	}
}
