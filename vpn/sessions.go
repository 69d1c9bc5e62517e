package vpn

import (
	"math"
	"net/netip"
	"slices"
	"time"
)

// Session is the current state of a device's session.
type Session struct {
	Device           Key
	Endpoint         netip.AddrPort // confirmed address; invalid: none yet
	Handshake        time.Time      // wall clock time of the last handshake; zero: none yet
	Since            time.Time      // first confirmation in this gateway, wall clock; zero: none yet
	RxBytes, TxBytes uint64         // bytes of whole messages, including handshakes
	Confirmed        bool           // there are usable keys
	Initiator        bool           // the gateway started the handshake of the current keys

	RxRate, TxRate       uint64        // bytes per second, in the last 2 to 4 s
	UntakenRx, UntakenTx uint64        // the part of RxBytes and TxBytes that TakeUsage has not returned yet
	LastMessage          time.Duration // the time since the device's last message; Never if this gateway has received none
	Quality              Quality       // the loss of the last 30 to 60 s, and the latest round trip
	MTU                  int           // the device's MTU, or the gateway's if that is less
}

// Sessions returns all sessions in no particular order, including unconfirmed ones and those whose keys have expired.
func (g *Gateway) Sessions() []Session {
	now := g.now()
	live := g.allPeers()
	sessions := make([]Session, 0, len(live))
	for _, p := range live {
		sessions = append(sessions, g.sessionOf(p, now))
	}
	return sessions
}

// Session returns the session of one device; the zero value if it has none.
func (g *Gateway) Session(k Key) Session {
	if p := g.peer(k); p != nil {
		return g.sessionOf(p, g.now())
	}
	return Session{}
}

// Never stands for the time since something that has not happened.
const Never = time.Duration(math.MaxInt64)

// Activity is what this gateway has lately had to do with a device.
type Activity struct {
	Silence          time.Duration // since the device's last message or its takeover; Never without a session
	KeyAge           time.Duration // of the current keys; Never if there are none
	Confirmed        bool          // there are usable keys
	Route            Route         // on which the last message arrived; zero: none
	RxBytes, TxBytes uint64        // as in Session

	HasImport     bool // a session of the device can be taken over
	HasBackupPeer bool // the NAT mapping of the device's backup peer is open
}

// Activity returns the activity of a device. Wall clock steps do not affect it.
func (g *Gateway) Activity(k Key) Activity {
	a := Activity{Silence: Never, KeyAge: Never, HasImport: g.imports.has(k)}
	_, a.HasBackupPeer = g.BackupPeer(k)
	p := g.peer(k)
	if p == nil {
		return a
	}
	now := g.now()
	a.Silence, a.RxBytes, a.TxBytes = now-time.Duration(p.heard.Load()), p.rxBytes.Load(), p.txBytes.Load()
	if kp := p.current.Load(); kp != nil {
		a.KeyAge, a.Confirmed = now-kp.created, !kp.expired(now)
	}
	if at := p.endpoint.Load(); at != nil {
		a.Route = at.route()
	}
	return a
}

func (g *Gateway) sessionOf(p *peer, now time.Duration) Session {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := Session{
		Device: p.key, Handshake: p.handshake, Since: p.since,
		RxBytes: p.rxBytes.Load(), TxBytes: p.txBytes.Load(), Quality: p.quality.current(now), MTU: g.mtuOf(p),
	}
	s.UntakenRx, s.UntakenTx, s.LastMessage = s.RxBytes-p.takenRx.Load(), s.TxBytes-p.takenTx.Load(), Never
	rx, tx, during := p.rate.read(now, ratePeriod, &p.rxBytes, &p.txBytes)
	s.RxRate, s.TxRate = uint64(float64(rx)/during.Seconds()), uint64(float64(tx)/during.Seconds())
	if ep := p.endpoint.Load(); ep != nil {
		s.Endpoint = ep.addr
	}
	if kp := p.current.Load(); kp != nil {
		s.Confirmed, s.Initiator = !kp.expired(now), kp.initiator
		if heard := p.heard.Load(); heard != 0 && kp.confirmed.Load() { // a takeover sets p.heard, too
			s.LastMessage = max(now-time.Duration(heard), 0)
		}
	}
	return s
}

// Silences returns Activity.Silence for each device that was heard here, but not within the given time. The caller owns the map.
func (g *Gateway) Silences(least time.Duration) map[Key]time.Duration {
	g.mu.Lock()
	defer g.mu.Unlock()
	silences, now := map[Key]time.Duration{}, g.now()
	for k, p := range g.peers {
		if heard := time.Duration(p.heard.Load()); heard != 0 && now-heard >= least {
			silences[k] = now - heard
		}
	}
	return silences
}

// Count is the number of devices with usable keys.
func (g *Gateway) Count() int { return int(g.confirmed.Load()) }

func (g *Gateway) allPeers() []*peer {
	g.mu.Lock()
	defer g.mu.Unlock()
	peers := make([]*peer, 0, len(g.peers))
	for _, p := range g.peers {
		peers = append(peers, p)
	}
	return peers
}

func (g *Gateway) peer(k Key) *peer {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.peers[k]
}

// newPeer creates the state of a device. It costs one X25519 unless the secret is cached.
func (g *Gateway) newPeer(d Device, id *clusterIdentity) (*peer, error) {
	p := g.newPeerLazily(d)
	if err := p.ensureSecret(id); err != nil {
		return nil, err
	}
	return p, nil
}

// newPeerLazily is like newPeer, but leaves the static shared secret to a later ensureSecret unless the secret is cached.
func (g *Gateway) newPeerLazily(d Device) *peer {
	kept, _ := g.staticSecrets.get(d.Key)
	p := &peer{staticKey: newStaticKey(d.Key), secret: kept.secret, secretOf: kept.of}
	p.setDevice(d)
	return p
}

// ensureSecret computes the static shared secret, with one X25519, unless p has it. Called with p.mu held, or before p
// is published.
func (p *peer) ensureSecret(id *clusterIdentity) (err error) {
	if p.secret == ([32]byte{}) || p.secretOf != id {
		p.secretOf = id
		p.secret, err = id.shared(p.staticKey)
	}
	return err
}

// addPeer publishes p. If its device has a peer already, that one is returned instead.
func (g *Gateway) addPeer(p *peer) *peer {
	g.mu.Lock()
	if live := g.peers[p.key]; live != nil && !live.dead.Load() {
		g.mu.Unlock()
		return live
	}
	g.peers[p.key] = p
	g.mu.Unlock()
	erase := g.now() + eraseAfter
	p.timers.erase.Store(int64(erase))
	g.schedule.at(p, erase)
	return p
}

// setDevice copies the cluster's settings and timestamps for the device into p. Called with p.mu held, or before p is published.
func (p *peer) setDevice(d Device) {
	p.psk, p.keepalive = d.PresharedKey, d.Keepalive
	p.mtu.Store(int32(d.MTU))
	p.mergeReceived(d.ClockReset, d.Received)
	p.sent = later(p.sent, d.Sent)
	p.addresses = canonical(d.Addresses)
	p.setMappings(d.Mappings)
	p.setLimit(&p.upload, d.UploadLimit)
	p.setLimit(&p.download, d.DownloadLimit)
}

// applyDevice is setDevice for a published peer: it also updates the allowed IPs. Called with p.mu held.
func (g *Gateway) applyDevice(p *peer, d Device) { g.assignAddresses(p, g.releaseAddresses(p, d)) }

// releaseAddresses is the first half of applyDevice: it removes the addresses that p has lost. Called with p.mu held.
func (g *Gateway) releaseAddresses(p *peer, d Device) (changed bool) {
	before, keepalive := p.addresses, p.keepalive
	p.setDevice(d)
	if p.keepalive != keepalive {
		g.schedulePersistent(p, time.Duration(p.heard.Load()))
	}
	changed = !slices.Equal(before, p.addresses)
	if changed && p.routed {
		lost := slices.DeleteFunc(slices.Clone(before), func(a netip.Prefix) bool { return slices.Contains(p.addresses, a) })
		g.allowed.remove(p, lost)
	}
	return changed
}

// assignAddresses is the second half of applyDevice. If p's addresses have changed, it routes all of them to p, even those that
// another device has. If they have not changed, it routes only those that no device has. p thus gets back an address that another
// device had for a while. Called with p.mu held.
func (g *Gateway) assignAddresses(p *peer, changed bool) {
	switch {
	case !p.routed:
	case changed:
		g.allowed.insert(p, p.addresses)
	default:
		g.allowed.insertFree(p, p.addresses)
	}
}

// route routes the device's addresses to p, even if another peer had them. Called with p.mu held.
func (g *Gateway) route(p *peer) {
	g.importedFlows.giveTo(p, g.now()) // do this first, because packets may arrive as soon as the route exists
	if p.flows.HasConnections() {      // they may have been lost while the device was elsewhere or out of reach
		g.tickles.request(func(r *tickleRequest) { r.peers[p] = true })
	}
	if !p.routed {
		p.arrived.Store(int64(g.now()))
	}
	p.routed = true
	g.allowed.insert(p, p.addresses)
}

// Refresh applies changes in the store. It looks up the given devices again, or all known devices if none is given. It ends the
// sessions of removed or disabled devices. Addresses and speed limits apply at once, preshared key changes with the next handshake. A
// worker whose handshake used an outdated Lookup result repeats the lookup.
func (g *Gateway) Refresh(keys ...Key) {
	g.generation.Add(1) // first, so that a worker that adds a device from now on notices it
	if len(keys) == 0 {
		for _, p := range g.allPeers() {
			keys = append(keys, p.key)
		}
		keys = append(keys, g.imports.devices()...) // duplicates are harmless
		keys = append(keys, g.backupPeers.devices()...)
		keys = append(keys, g.staticSecrets.devices()...)
	}
	g.refresh(keys...)
}

// refreshIfChanged looks a device up again if Refresh has been called since a handshake looked the device up. The second argument is
// the value of g.generation at that lookup. Refresh may have missed the device, because the handshake had not added its session yet.
func (g *Gateway) refreshIfChanged(k Key, generation uint64) {
	if g.generation.Load() != generation {
		g.refresh(k)
	}
}

// refresh looks up the devices and applies the results. It releases old addresses before it assigns new ones, so that an address
// can move between devices regardless of the order of keys.
func (g *Gateway) refresh(keys ...Key) {
	type refreshed struct {
		*peer
		changed bool
	}
	var rest []refreshed
	for _, k := range keys {
		d, ok := g.cfg.Lookup(k)
		if !ok {
			g.imports.drop(k)
			g.backupPeers.drop(k)
			if p := g.peer(k); p != nil {
				g.endSession(p, true)
			}
			g.staticSecrets.drop(k) // last, because endSession caches the secret
			continue
		}
		p := g.peer(k)
		if p == nil {
			continue
		}
		p.mu.Lock()
		if !p.dead.Load() {
			rest = append(rest, refreshed{p, g.releaseAddresses(p, d)})
		}
		p.mu.Unlock()
	}
	for _, p := range rest {
		p.mu.Lock()
		if !p.dead.Load() {
			g.assignAddresses(p.peer, p.changed)
		}
		p.mu.Unlock()
	}
}

// Drop ends a session at once. Call it when another gateway has a newer session. It stops sending, erases the keys, and cancels
// a call of Initiate whose handshake has not started. An import that was not taken over is kept.
func (g *Gateway) Drop(k Key) {
	g.initiations.cancel(k) // cancel first: if an Initiate has already begun, it has a peer, which the next line finds
	if p := g.peer(k); p != nil {
		g.endSession(p, true)
	}
}

// endSession ends p, and reports Ended if the session was reported before.
func (g *Gateway) endSession(p *peer, dropped bool) {
	p.mu.Lock()
	if p.dead.Load() {
		p.mu.Unlock()
		return
	}
	if p.established { // queue the event before setting p.dead, so that Ended precedes the events of the next session
		gone := p.event(Ended, g.cfg.Now())
		gone.Dropped, gone.Initiator = dropped, gone.Initiator || p.handshake.IsZero()
		g.events.put(&queuedEvent{Event: gone})
		g.keepUsage(p)
	}
	if p.trunk == nil {
		g.staticSecrets.put(p)
	}
	p.dead.Store(true)
	g.knownSources.move(p.endpoint.Load(), nil)
	current := p.current.Swap(nil)
	if current != nil && p.trunk == nil {
		g.confirmed.Add(-1)
	}
	g.eraseKeypairs(current, p.previous, p.next)
	p.previous, p.next = nil, nil
	g.eraseAlternates(p)
	g.cancelHandshake(p)
	g.dropStaged(p)
	if p.routed {
		p.routed = false
		g.allowed.remove(p, p.addresses)
	}
	clear(p.secret[:])
	clear(p.psk[:])
	clear(p.cookie[:])
	p.mu.Unlock()

	g.schedule.remove(p)
	g.mu.Lock()
	if g.peers[p.key] == p {
		delete(g.peers, p.key)
	}
	g.mu.Unlock()
}

// eraseKeypairs erases keypairs and releases their indices. It skips nil ones.
func (g *Gateway) eraseKeypairs(keypairs ...*keypair) {
	for _, kp := range keypairs {
		if kp != nil {
			g.indices.remove(kp)
			if !kp.foreignIndex {
				g.indices.release(kp.local)
			}
			g.imports.untrackKeypair(kp)
			kp.erase()
		}
	}
}

// event returns an event filled with p's current state. Called with mu held.
func (p *peer) event(kind EventKind, at time.Time) Event {
	e := Event{Kind: kind, Device: p.key, Received: p.received, ClockReset: p.clockReset, Sent: p.sent, At: at}
	if ep := p.endpoint.Load(); ep != nil {
		e.setRoute(ep)
	}
	if kp := p.current.Load(); kp != nil {
		e.Initiator, e.Index, e.ClusterKey = kp.initiator, kp.local, kp.identity.public
	}
	return e
}
