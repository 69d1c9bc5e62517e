package core

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn"
)

// This file is a model of both ends of a backup peer.

// clientBackup is a client's state of one backup peer.
type clientBackup struct {
	to               netip.Addr
	current, pending *simKey
	initiator        bool // of the current key
	sentAt, retryAt  time.Time
	losesNext        bool // the network drops its next initiation
}

// runBackupTimers sends the keepalives and initiations that are due. Each retry has a new timestamp.
func (d *simDevice) runBackupTimers() {
	for _, b := range d.backupPeers {
		initiate := b.pending != nil && !d.now.Before(b.retryAt)
		if d.now.Sub(b.sentAt) >= keepalive {
			usable := b.current != nil && d.now.Sub(b.current.born) < vpn.RejectAfterTime
			if usable {
				d.sendBackup(b, transportMessage, b.current)
			}
			initiate = !usable || (b.initiator && d.now.Sub(b.current.born) > vpn.RekeyAfterTime)
		}
		if initiate {
			b.pending = d.newKey()
			b.retryAt = d.now.Add(vpn.RekeyTimeout + d.jitter(pingInterval))
			d.sendBackup(b, initiationMessage, b.pending)
		}
	}
}

func (d *simDevice) sendBackup(b *clientBackup, kind messageKind, key *simKey) {
	b.sentAt = d.now
	if kind == initiationMessage && b.losesNext {
		b.losesNext = false
		d.sourceFor(b.to) // the datagram has passed the NAT
		return
	}
	d.send(message{kind: kind, key: key, backup: true}, b.to)
}

func (d *simDevice) receiveBackup(m message, from netip.Addr) {
	i := slices.IndexFunc(d.backupPeers, func(b *clientBackup) bool { return b.to == from })
	if i < 0 {
		return
	}
	switch b := d.backupPeers[i]; {
	case m.kind == initiationMessage && (b.current == nil || m.key.born.After(b.current.born)):
		b.current, b.pending = m.key, nil
		b.initiator = false
		d.sendBackup(b, responseMessage, m.key)
	case m.kind == responseMessage && m.key == b.pending:
		b.current, b.pending = m.key, nil
		b.initiator = true
		d.sendBackup(b, transportMessage, m.key)
	}
}

// engineBackup is an engine's state of one device's backup peer.
type engineBackup struct {
	addr          netip.AddrPort // of the NAT mapping; invalid: closed
	heard         time.Time
	received      time.Time // timestamp of the last initiation
	current, next backupKey
}

type backupKey struct {
	*simKey
	created time.Time
}

func (g *simGateway) receiveBackup(m message, from netip.AddrPort) {
	switch {
	case g.revoked[m.device.n]:
	case m.kind == initiationMessage:
		g.enqueueFrom(from, backupQueue, func() { g.handleBackupPeerInitiation(m, from) })
	case m.kind == responseMessage:
		g.enqueue(priorityQueue, func() { g.handleBackupPeerResponse(m, from) })
	default:
		g.handleBackupPeerMessage(m, from)
	}
}

func (g *simGateway) handleBackupPeerInitiation(m message, from netip.AddrPort) {
	g.spend(costOfOpening)
	b := &g.devices[m.device.n].backup
	if !m.key.born.After(b.received) {
		return
	}
	g.spend(costOfResponse)
	b.received = m.key.born
	b.next = backupKey{m.key, g.now}
	m.kind = responseMessage
	g.toDevice(m, from, netip.Addr{})
}

func (g *simGateway) handleBackupPeerMessage(m message, from netip.AddrPort) {
	b := &g.devices[m.device.n].backup
	e := BackupPeerEvent{Device: m.device.key, Endpoint: from}
	switch m.key {
	case b.current.simKey:
	case b.next.simKey:
		e.NewKeys = true
		e.Initiated = b.received
		e.Rekey = from == b.addr && dueForRekey(b.next.created.Sub(b.current.created), g.now.Sub(b.heard))
		b.current, b.next = b.next, backupKey{}
	default: // the key may be that of an earlier process
		g.notify(UnknownBackupPeers{from})
		return
	}
	b.addr = from
	b.heard = g.now
	g.notify(e)
}

func dueForRekey(age, silence time.Duration) bool {
	const slack = 666 * time.Millisecond
	return (age >= vpn.RekeyAfterTime && silence < vpn.RekeyTimeout+slack) || (age-vpn.RekeyTimeout).Abs() < slack ||
		age >= vpn.RejectAfterTime
}

func (g *simGateway) resumeBackupPeer(d *simDevice, at netip.AddrPort) {
	g.spend(costOfInitiation)
	g.toDevice(message{kind: initiationMessage, device: d, key: g.newKey(), backup: true}, at, netip.Addr{})
}

func (g *simGateway) handleBackupPeerResponse(m message, from netip.AddrPort) {
	g.spend(costOfFinishing)
	b := &g.devices[m.device.n].backup
	if b.current.simKey != nil && !m.key.born.After(b.current.born) {
		return
	}
	b.addr = from
	b.heard = g.now
	b.current = backupKey{m.key, g.now}
	g.notify(BackupPeerEvent{Device: m.device.key, Endpoint: from})
}

// expireBackupPeers closes the NAT mappings of silent backup peers.
func (g *simGateway) expireBackupPeers() {
	for i := range g.devices {
		if b := &g.devices[i].backup; b.addr.IsValid() && g.now.Sub(b.heard) > time.Minute {
			b.addr = netip.AddrPort{}
			g.notify(BackupPeerEvent{Device: g.sim.devices[i].key})
		}
	}
}

// protected reports whether each running backup gateway has the current key of the device's backup peer.
func (d *simDevice) protected() bool {
	return d.on && !slices.ContainsFunc(d.backupPeers, func(b *clientBackup) bool {
		h := d.receiverOf(b.to)
		return h.runs() && (b.current == nil || h.process.devices[d.n].backup.current.simKey != b.current)
	})
}
