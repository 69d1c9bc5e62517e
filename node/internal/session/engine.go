package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

// Lookup is the engine's [vpn.LookupFunc]. It returns a device that may connect, with its timestamps for replay
// protection.
func (m *Manager) Lookup(k vpn.Key) (vpn.Device, bool) {
	a, ok := m.access(k)
	if !ok {
		return vpn.Device{}, false
	}
	received, sent := m.table.Timestamps(k)
	received = received.Max(a.Received) // saved by earlier runs of any gateway
	d := vpn.Device{
		Key:           k,
		PresharedKey:  a.PresharedKey,
		Keepalive:     time.Duration(a.Keepalive) * time.Second,
		MTU:           int(a.MTU),
		Addresses:     a.Addresses,
		ClockReset:    received.Reset,
		Received:      received.Timestamp,
		Sent:          sent,
		DownloadLimit: uint64(a.Download.Speed),
		UploadLimit:   uint64(a.Upload.Speed),
	}
	return m.withBranch(d), true
}

// withBranch adds the networks behind a device. Of two routers only the active router has the networks, but both translate
// the addresses of a mapped LAN, for their probes. An active standby is also bound by its primary's speed limits.
func (m *Manager) withBranch(d vpn.Device) vpn.Device {
	branch := m.store.BranchOf(d.Key)
	for _, n := range branch.Mapped {
		d.Mappings = append(d.Mappings, vpn.Mapping(n))
	}
	if m.cfg.ActiveRouter(branch) != d.Key {
		return d
	}
	if branch.Key != d.Key {
		primary, ok := m.access(branch.Key)
		if !ok {
			return d
		}
		d.DownloadLimit = lowerLimit(d.DownloadLimit, uint64(primary.Download.Speed))
		d.UploadLimit = lowerLimit(d.UploadLimit, uint64(primary.Upload.Speed))
	}
	d.Addresses = slices.Concat(d.Addresses, branch.Networks)
	return d
}

// lowerLimit returns the lower of two speed limits, of which 0 means none.
func lowerLimit(a, b uint64) uint64 {
	if a == 0 || b == 0 {
		return max(a, b)
	}
	return min(a, b)
}

// Admits reports whether a device may connect: it is enabled, and has not expired.
func (m *Manager) Admits(k model.Key) bool {
	d, err := m.store.DeviceRecord(k)
	return err == nil && d.Enabled && !m.cfg.Expired(k, d.Expires)
}

// access returns what a handshake needs, and false if the device may not connect.
func (m *Manager) access(k model.Key) (cluster.Access, bool) {
	a, err := m.store.Access(k)
	if err != nil {
		if !errors.Is(err, model.ErrNotFound) {
			m.log.Error("read device", "err", err)
		}
		return cluster.Access{}, false
	}
	return a, a.Enabled && !m.cfg.Expired(k, a.Expires)
}

// Steer is the engine's [vpn.SteerFunc]. It returns true if this gateway should respond to the initiation.
func (m *Manager) Steer(device vpn.Key, from vpn.Route, initiation []byte) bool {
	m.catchUpAfterSleep()
	return m.step(core.Initiation{Device: device, From: from, Message: initiation}) != nil
}

// OnEvent is the engine's callback for session events. When it returns, the event is in the session table.
func (m *Manager) OnEvent(e vpn.Event) {
	m.step(core.SessionEvent(e))
	loop.Wake(m.rowWritten)
}

// OnBackupPeer is the engine's [vpn.BackupPeerFunc].
func (m *Manager) OnBackupPeer(e vpn.BackupPeerEvent) { m.step(core.BackupPeerEvent(e)) }

// OnUnknownBackupPeers is the engine's [vpn.UnknownBackupPeersFunc].
func (m *Manager) OnUnknownBackupPeers(from []netip.AddrPort) { m.step(core.UnknownBackupPeers(from)) }

// misroutedQueueSize bounds the unauthenticated messages that wait for the core. Further messages are dropped.
const misroutedQueueSize = 512

// OnUnknown is the engine's [vpn.UnknownFunc]. It does not block.
func (m *Manager) OnUnknown(index uint32, from vpn.Route, message []byte) {
	m.offer(core.Misrouted{Index: index, From: from, Message: slices.Clone(message)})
}

// OnUnknownResponse is the engine's callback for a handshake response with an unknown index. It does not block.
func (m *Manager) OnUnknownResponse(from netip.AddrPort) { m.offer(core.UnknownResponse(from)) }

func (m *Manager) offer(in core.Input) {
	select {
	case m.misrouted <- in:
	default:
	}
}

func (m *Manager) misroutedLoop(ctx context.Context) error {
	for in := range loop.Receive(ctx, m.misrouted) {
		m.step(in)
	}
	return nil
}

// applyToEngine applies an effect, and returns its result if there is one at once. m.mu is held.
func (m *Manager) applyToEngine(e core.EngineEffect, unopened unopened) core.Input {
	switch e := e.(type) {
	case core.Pause:
		m.engine.Pause(e)
	case core.Unpause:
		m.engine.Unpause(e)
	case core.Drop:
		m.engine.Drop(e)
	case core.CancelInitiate:
		m.engine.CancelInitiate(e)
	case core.Keepalive:
		m.engine.Keepalive(e)
	case core.Handshake:
		m.handshake(e, unopened.bypass(e.Device, e.Route))
	case core.Inject:
		m.engine.Inject(e.Device, e.Message, unopened.bypass(e.Device, e.From))
	case core.TakeOver:
		return m.takeOver(e, unopened)
	case core.Forward:
		m.forwarder.start(e.Device, e.To, m.sendPacket)
	case core.EndForward:
		m.endForward(e)
	case core.OpenChannel: // see openChannels
	case core.ReviewChannels:
		if len(e) == 0 {
			m.startJob(m.reviewAllChannels)
		} else {
			m.engine.ReviewChannels(m.core.UsesChannel, e...)
		}
	case core.Reroute:
		m.engine.Reroute(e.Device, e.Route)
	case core.RepeatResponse:
		m.engine.RepeatResponse(e.Device, e.Route)
	case core.TryDirect:
		m.engine.TryDirect(e.Device, e.Route, e.For)
	case core.CloseBackupPeer:
		m.engine.CloseBackupPeer(e.Device, e.Endpoint)
	case core.ResumeBackupPeer:
		m.engine.ResumeBackupPeer(e.Device, e.Endpoint)
	default:
		m.applyToGateway(e)
	}
	return nil
}

// applyToGateway applies an effect that concerns no session. m.mu is held.
func (m *Manager) applyToGateway(e core.EngineEffect) {
	switch e := e.(type) {
	case core.Partition:
		m.setPartition(e)
	case core.DeferBackupPeers:
		m.engine.DeferBackupPeers(bool(e))
	case core.ProbeNetwork:
		if !m.probing.Swap(true) {
			m.startJob(func(ctx context.Context) { m.probeNetwork(ctx, e) })
		}
	case core.Resolve:
		m.startJob(func(ctx context.Context) { m.resolveEndpoint(ctx, e) })
	case core.DialTarget:
		m.dialTargets.put(e)
	case core.SuccessorsChanged:
		loop.Wake(m.newSuccessors)
	case core.CountSteered:
		m.heartbeat.steeredBy(gateway.ID(e)).Add(1)
	default:
		panic(fmt.Sprintf("effect %T is not implemented", e))
	}
}

func (m *Manager) handshake(h core.Handshake, route vpn.Route) {
	switch h.Mode {
	case core.Initiate:
		m.engine.Initiate(h.Device, route)
	case core.InitiateNow:
		m.engine.InitiateNow(h.Device, route)
	case core.InitiateOnce:
		m.engine.InitiateOnce(h.Device, route)
	case core.Rehandshake:
		m.engine.Rehandshake(h.Device, h.Lead)
	case core.Recheck:
		m.engine.Recheck(h.Device)
	case core.Renew:
		m.engine.Renew(h.Device)
	}
}

func (m *Manager) takeOver(t core.TakeOver, unopened unopened) core.TookOver {
	result := core.TookOver{TakeOver: t}
	for _, s := range t.Imports {
		if err := m.engine.TakeOver(s.Device, unopened.bypass(s.Device, s.Route)); err != nil {
			m.log.Debug("session was not taken over; starting a handshake", "err", err)
			result.Failed = append(result.Failed, s.Device)
		}
	}
	return result
}

// unopened is the set of devices whose proxy channels the engine has refused to open in the current step.
type unopened map[model.Key]bool

// bypass returns the given route or, if its channel is not open, the direct route to the device.
func (u unopened) bypass(k model.Key, r vpn.Route) vpn.Route {
	if u[k] {
		return vpn.Route{Addr: cmp.Or(r.Direct, r.Addr), Local: r.DirectLocal}
	}
	return r
}

// openChannels applies the effects of type [core.OpenChannel]. It batches the requests to the proxies, so that
// thousands of takeovers need only a few messages.
func (m *Manager) openChannels(effects []core.Effect) (failed unopened) {
	var requests map[gateway.ID]channelBatch
	for _, e := range effects {
		open, ok := e.(core.OpenChannel)
		if !ok {
			continue
		}
		if requests == nil {
			requests = map[gateway.ID]channelBatch{}
			failed = unopened{}
		}
		if c, number := open.Channel, m.openChannel(open.Channel, open.Number); number == 0 {
			failed[c.Device] = true
		} else if open.Number == 0 {
			requests[c.Partner] = append(requests[c.Partner], channelRequest{c.Device, c.Addr, c.Local, number})
		}
	}
	for proxy, all := range requests {
		for batch := range slices.Chunk(all, maxChannelRequests) {
			// if the request is lost, the device's next message comes over the mesh
			_ = kindChannels.Send(m.mesh, proxy, batch)
		}
	}
	return failed
}

// openChannel opens one end of a proxy channel and returns its number, or 0 on failure.
func (m *Manager) openChannel(c vpn.Channel, number uint32) uint32 {
	number, err := m.engine.OpenChannel(c, number)
	if err != nil {
		m.log.Debug("channel not opened", "gateway", gateway.ID(c.Partner), "err", err)
	}
	return number
}

func (m *Manager) probeNetwork(ctx context.Context, toward []netip.Addr) {
	began := time.Now()
	works := m.cfg.Probe(ctx, toward)
	m.probing.Store(false)
	if works {
		m.step(core.NetworkProbed(began))
	}
}

// portLoop probes the WireGuard port of each live gateway, when the engine finds a probe due. The answer goes into the
// view, and decides whether the gateway can be a proxy.
//
// Each heartbeat of this gateway wakes the loop, which is a separate goroutine so that heartbeats never block on a
// socket.
func (m *Manager) portLoop(ctx context.Context) error {
	for loop.Wait(ctx, m.portsDue, nil) {
		for g := range m.peers.View().All() {
			to := g.Port.Addr
			from := m.mesh.AddrFor(g.ID).Addr().Unmap()
			if g.InTrunk { // the gateway's mesh address may be out of reach altogether
				to, from = m.engine.TrunkPath(g.ID)
			}
			if g.HasReport() && to.IsValid() {
				m.engine.Probe(g.ID, to, from)
			}
		}
	}
	return nil
}

// reviewAllChannels closes the proxy channels that no session uses. It locks once for each deviceBatch of channels.
func (m *Manager) reviewAllChannels(context.Context) {
	var devices []model.Key
	for _, c := range m.engine.Channels() {
		devices = append(devices, c.Device)
	}
	for batch := range slices.Chunk(devices, deviceBatch) {
		inspect(m, func(c *core.Core) any { m.engine.ReviewChannels(c.UsesChannel, batch...); return nil })
	}
}
