package mesh

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/serf/serf"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// The tags that the mesh sets itself.
const (
	tagName = "name"
	tagAddr = "addr"
)

// tagInterval is the shortest time between two changes of this gateway's tags. Gossip loses values that change faster.
const tagInterval = time.Second

// SetTags replaces the tags that gossip spreads for this gateway, and that the other gateways see as Member.Tags. It
// does not block, and takes ownership of the map. Together with the gateway's name and address, the tags must fit in
// 512 bytes. Only the newest tags are sent, at most once a second. Most members have them half a second later; a member
// that misses them may wait a minute.
func (m *Mesh) SetTags(tags map[string]string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.tags = tags
	loop.Wake(m.tagsChanged)
}

// ownTags returns a new map with all tags of this gateway.
func (m *Mesh) ownTags() map[string]string {
	m.mu.Lock()
	defer m.mu.Unlock()
	tags := map[string]string{}
	maps.Copy(tags, m.tags)
	tags[tagName] = m.cfg.Name
	tags[tagAddr] = m.addr.String()
	return tags
}

// gossipStatus is the status of a member in serf. Higher values take precedence.
type gossipStatus uint8

const (
	gossipUnknown gossipStatus = iota
	gossipLeft
	gossipFailed
	gossipAlive
)

// gossipNode is one serf node. It represents one process of a member.
type gossipNode struct {
	id     gateway.ID
	boot   uint64
	status gossipStatus
}

// nodeName returns the serf name of a process. The name changes with each start, because serf treats a known name at a
// new address as a conflict, and would keep the state of the old process.
func nodeName(id gateway.ID, boot uint64) string {
	return fmt.Sprintf("%s-%016x", id, boot)
}

// parseNodeName is the inverse of nodeName and accepts no other form.
func parseNodeName(s string) (gateway.ID, uint64, bool) {
	if len(s) != 32+1+16 || s[32] != '-' {
		return gateway.ID{}, 0, false
	}
	id, idErr := gateway.ParseID(s[:32])
	boot, bootErr := strconv.ParseUint(s[33:], 16, 64)
	if idErr != nil || bootErr != nil || nodeName(id, boot) != s {
		return gateway.ID{}, 0, false
	}
	return id, boot, true
}

// label returns memberlist's Label, which separates clusters that share a network. A label is authenticated and has at
// most 255 bytes.
func label(cluster [16]byte) string { return "gm-" + hex.EncodeToString(cluster[:4]) }

// gossipConfig returns a configuration of serf for membership and tags. Its queries and user events are not used.
func (m *Mesh) gossipConfig(events chan<- serf.Event) *serf.Config {
	addr, boot := m.currentAddr()
	m.transport.advertise = addr
	logger := log.New(gossipLog{m.log, m.limitedLog}, "", 0)
	ml := memberlist.DefaultLANConfig()
	ml.Transport = m.transport
	ml.Label = label(m.cfg.Cluster)
	ml.BindPort = int(addr.Port())
	ml.Keyring = m.keyring
	ml.ProbeInterval = 500 * time.Millisecond
	ml.ProbeTimeout = 250 * time.Millisecond
	ml.SuspicionMult = 4
	ml.TCPTimeout = 5 * time.Second
	ml.UDPBufferSize = maxPayload
	ml.EnableCompression = false // saves little and costs CPU for unauthenticated bytes
	ml.DNSConfigPath = ""
	ml.Alive = aliveFilter{m}
	ml.Logger = logger

	c := serf.DefaultConfig()
	c.NodeName = nodeName(m.self.id, boot)
	c.Tags = m.ownTags()
	c.EventCh = events
	c.MemberlistConfig = ml
	c.Logger = logger
	c.LogOutput = nil
	c.EnableNameConflictResolution = false // conflict resolution would shut down a returning member
	c.DisableCoordinates = true            // heartbeats measure the round-trip time
	c.ReconnectInterval = 5 * time.Second
	c.ReconnectTimeoutOverride = supersededTimeout{m}
	// serf sends a broadcast whether or not the caller waits for it. A wait in SetTags could not be cancelled, and
	// would delay a stop.
	c.BroadcastTimeout = time.Millisecond
	c.LeavePropagateDelay = 2 * time.Second
	return c
}

// aliveFilter keeps malformed names, blocked members and ignored gateways out of serf.
type aliveFilter struct{ m *Mesh }

// NotifyAlive implements [memberlist.AliveDelegate]. memberlist calls it with a lock held, see
// ReconnectTimeout.
func (f aliveFilter) NotifyAlive(n *memberlist.Node) error {
	id, _, ok := parseNodeName(n.Name)
	if !ok {
		return errors.New("malformed name")
	}
	if f.m.isBlocked(id) {
		return ErrEvicted
	}
	if ignores := f.m.cfg.Ignores; ignores != nil && ignores(id) {
		return errors.New("the gateway is ignored")
	}
	return nil
}

// supersededTimeout makes serf forget old processes of a member soon after a new one has started.
type supersededTimeout struct{ m *Mesh }

// ReconnectTimeout implements [serf.ReconnectTimeoutOverrider]. serf calls it with a serf lock held, and it takes
// Mesh.mu. To avoid a deadlock, this package must never call serf while holding Mesh.mu.
func (o supersededTimeout) ReconnectTimeout(member *serf.Member, timeout time.Duration) time.Duration {
	id, boot, ok := parseNodeName(member.Name)
	if !ok {
		return 0
	}
	o.m.mu.Lock()
	defer o.m.mu.Unlock()
	p := o.m.peers[id]
	superseded := p != nil && (p.gossip == gossipAlive || p.link != nil) && p.gossipBoot != 0 && p.gossipBoot != boot
	if id == o.m.self.id || superseded {
		return time.Minute
	}
	return timeout
}

// runGossip runs serf until ctx ends, and restarts it under a new name when the address of this
// gateway changes.
func (m *Mesh) runGossip(ctx context.Context) error {
	release := context.AfterFunc(ctx, m.transport.stop)
	defer release()
	loop.Wait(ctx, m.SingleGatewayEnded(), nil)
	for ctx.Err() == nil {
		if err := m.runSerf(ctx); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// runSerf runs one instance of serf until ctx ends or the address of this gateway changes.
func (m *Mesh) runSerf(ctx context.Context) error {
	m.resetGossip()
	select {
	case <-m.addrChanged: // discard a stale signal, sent while in single-gateway mode
	default:
	}
	// serf sends events with its locks held. The buffer absorbs events that arrive after the loop below has returned.
	events := make(chan serf.Event, 1024)
	s, err := serf.Create(m.gossipConfig(events))
	if err != nil {
		return fmt.Errorf("start serf: %w", err)
	}
	asked := make(chan struct{})
	m.spawn(func() {
		defer close(asked)
		m.callSerf(ctx, s)
	})
	for {
		select {
		case e := <-events:
			if e, ok := e.(serf.MemberEvent); ok {
				m.onGossip(e)
			}
			continue
		case <-asked:
		}
		break
	}
	if err := s.Shutdown(); err != nil {
		return fmt.Errorf("stop serf: %w", err)
	}
	return nil
}

// callSerf makes all calls of serf, until ctx ends or the address of this gateway changes. Its goroutine must not be
// the one that reads serf's events: Join holds a lock while it dials, and SetTags sends an event.
func (m *Mesh) callSerf(ctx context.Context, s *serf.Serf) {
	tagsChanged := m.tagsChanged // nil during the pause after a change
	var tagsPause <-chan time.Time
	for {
		select {
		case a := <-m.gossipJoins:
			m.joinSerf(s, a)
		case <-tagsChanged:
			tagsChanged = nil
			tagsPause = time.After(tagInterval + m.health.slack())
			_ = s.SetTags(m.ownTags()) // reports the BroadcastTimeout, and has set the tags all the same
		case <-tagsPause:
			tagsChanged = m.tagsChanged
		case left := <-m.leaveRequests:
			left <- s.Leave()
		case name := <-m.pruneNames:
			_ = s.RemoveFailedNodePrune(name) // likewise
		case <-m.addrChanged:
			return
		case <-ctx.Done():
			return
		}
	}
}

// resetGossip forgets the members of the last instance of serf.
func (m *Mesh) resetGossip() {
	m.mu.Lock()
	defer m.mu.Unlock()
	clear(m.gossipNodes)
	for _, p := range m.peers {
		p.gossip = gossipUnknown
	}
}

// joinSerf makes serf exchange member lists with the gateway at the given address.
func (m *Mesh) joinSerf(s *serf.Serf, a netip.AddrPort) {
	if m.gossipKnows(a) {
		return
	}
	// memberlist would resolve an address with a zone as a host name.
	if _, err := s.Join([]string{netip.AddrPortFrom(a.Addr().WithZone(""), a.Port()).String()}, true); err != nil {
		m.log.Debug("serf join failed", "addr", a, "err", err)
	}
}

// joinGossip queues a joinSerf call for the peer of a link that we dialed, unless serf already lists the peer as alive.
func (m *Mesh) joinGossip(l *link) {
	m.mu.Lock()
	n := m.gossipNodes[nodeName(l.id, l.hello.gossip())]
	m.mu.Unlock()
	if n.status == gossipAlive || !l.isDirect() {
		return
	}
	select {
	case m.gossipJoins <- l.addr:
	default:
	}
}

// joinMissing calls joinGossip for all links that we dialed.
func (m *Mesh) joinMissing() {
	m.pruneBlocked()
	for _, l := range m.links() {
		if l.dialer == m.self.id {
			m.joinGossip(l)
		}
	}
}

// gossipKnows reports whether a peer is linked at the given address and serf lists that peer's process as alive.
func (m *Mesh) gossipKnows(a netip.AddrPort) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.peers[m.idAt[a]]
	return p != nil && p.link != nil && m.gossipNodes[nodeName(p.id, p.gossipBoot)].status == gossipAlive
}

// onGossip handles an event of serf.
func (m *Mesh) onGossip(e serf.MemberEvent) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, member := range e.Members {
		id, boot, ok := parseNodeName(member.Name)
		if !ok || id == m.self.id {
			continue
		}
		status := gossipUnknown
		switch e.Type {
		case serf.EventMemberUpdate: // a process keeps its name and address, so there is no reason to dial
			m.recordTags(id, boot, member.Tags)
			continue
		case serf.EventMemberJoin:
			status = gossipAlive
		case serf.EventMemberFailed:
			status = gossipFailed
		case serf.EventMemberLeave:
			status = gossipLeft
		}
		m.recordGossipNode(gossipNode{id, boot, status}, member)
		loop.Wake(m.dialDue)
	}
}

// recordGossipNode records the status of one serf node. Gossip can be forged, so it never takes down a peer that is up.
// The caller holds m.mu.
func (m *Mesh) recordGossipNode(n gossipNode, member serf.Member) {
	if n.status == gossipUnknown {
		delete(m.gossipNodes, member.Name)
	} else {
		m.gossipNodes[member.Name] = n
	}
	p := m.peer(n.id)
	if p == nil {
		return
	}
	p.gossip = gossipUnknown
	known := false
	for _, other := range m.gossipNodes {
		if other.id == n.id {
			known = true
			p.gossip = max(p.gossip, other.status)
		}
	}
	if n.status == gossipAlive {
		m.learnAddr(p, member)
		m.recordTags(n.id, n.boot, member.Tags)
	}
	if p.gossip == gossipFailed {
		p.startWatching(time.Now())
	}
	if p.gossip == gossipLeft && !p.up {
		p.left = true
	}
	p.updateStatus(time.Now())
	if !known && p.link == nil && !p.up && !p.down {
		delete(m.peers, n.id)
	}
}

// recordTags records the tags of a member's process, unless another of its processes is linked. The caller holds m.mu.
func (m *Mesh) recordTags(id gateway.ID, boot uint64, tags map[string]string) {
	if p := m.peers[id]; p != nil && (p.link == nil || p.gossipBoot == boot) {
		p.tags = tags
		p.tagsBoot = boot
		m.observe(Changed, p)
	}
}

// learnAddr sets the address and name of a peer from its serf tags. The caller holds m.mu.
func (m *Mesh) learnAddr(p *peer, member serf.Member) {
	if len(p.name) == 0 {
		p.name = clip(member.Tags[tagName])
	}
	a, err := netip.ParseAddrPort(member.Tags[tagAddr])
	if err != nil || a.Addr().Zone() != "" {
		ip, ok := netip.AddrFromSlice(member.Addr)
		if !ok {
			return
		}
		a = netip.AddrPortFrom(ip.Unmap(), member.Port)
	}
	if p.link == nil {
		p.addr = a
		if p.down {
			m.redialSoon(p, time.Now())
		} else {
			p.nextDial = time.Time{} // alive: dial it like a new peer
		}
	}
	p.addAddr(a, false)
}

// SetGossipKeys replaces the keys that encrypt gossip. The first key encrypts; all keys decrypt. The keys do not
// authenticate the sender. keys must not be empty. Calls must not be concurrent.
func (m *Mesh) SetGossipKeys(keys [][32]byte) error {
	for _, k := range keys {
		if err := m.keyring.AddKey(k[:]); err != nil {
			return fmt.Errorf("install gossip key: %w", err)
		}
	}
	// Remove keys only from the end of the keyring. Otherwise RemoveKey shifts the elements of a slice that memberlist
	// may still be reading (see GetKeys). UseKey moves a key to the front, so after this loop the keys to remove are at
	// the end.
	for _, k := range slices.Backward(keys) {
		if err := m.keyring.UseKey(k[:]); err != nil {
			return fmt.Errorf("use gossip key: %w", err)
		}
	}
	for _, old := range slices.Backward(m.keyring.GetKeys()[len(keys):]) {
		if err := m.keyring.RemoveKey(old); err != nil {
			return fmt.Errorf("remove gossip key: %w", err)
		}
	}
	return nil
}

// gossipLog receives the log output of serf and memberlist. Their warnings and errors are logged at level Debug,
// because the next probe or exchange repairs the problem.
type gossipLog struct {
	log     *slog.Logger
	limited *LimitedLog // for decryption errors, which an administrator must see
}

// Write receives one line from package log.
func (g gossipLog) Write(line []byte) (int, error) {
	text := string(bytes.TrimSpace(line))
	if strings.HasPrefix(text, "[DEBUG]") || strings.HasPrefix(text, "[INFO]") {
		return len(line), nil
	}
	for _, level := range []string{"[WARN] ", "[ERR] ", "[ERROR] "} {
		text = strings.TrimPrefix(text, level)
	}
	// Gossip from a peer with a different key is dropped, and only this message shows why.
	if strings.Contains(text, "decrypt") {
		g.limited.Warn("gossip message encrypted with an unknown key", "said", text)
		return len(line), nil
	}
	g.log.Debug("serf", "said", text)
	return len(line), nil
}
