package vpn

import (
	"crypto/rand"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	maxChannelNumber  = 1<<24 - 1
	maxChannels       = 1 << 17
	channelsPerDevice = 8
	channelLinger     = RekeyTimeout // a device that has not used the channel by then sends a new initiation
)

// Channel is this gateway's end of a proxy channel, over which a proxy forwards one device's encrypted datagrams to the owner
// and back. Datagrams cannot open or change a channel.
type Channel struct {
	Device  Key
	Addr    netip.AddrPort // the device's address, as the proxy sees it
	Local   netip.Addr     // the proxy's address that the device sends to; invalid: unknown
	Partner PartnerID      // the gateway at the other end
	AtProxy bool           // this gateway is the proxy; false: the owner
}

// channel is an open Channel. Only needed and passed change.
type channel struct {
	Channel
	number  uint32
	partner *partner
	device  *endpoint     // the device's endpoint; at the owner, it sends through this channel
	needed  time.Duration // last use, on the engine's clock; guarded by channelTable.mu
	passed  atomic.Int64  // when the proxy last forwarded a datagram from the device, on the engine's clock; 0: never
}

// channelID identifies the channel of a datagram between two gateways.
type channelID struct {
	partner *partner
	number  uint32
	atProxy bool
}

func (c *channel) id() channelID { return channelID{c.partner, c.number, c.AtProxy} }

// uplinks are the channels on which a proxy forwards datagrams from one source address; nil: none. The source of an initiation
// may be forged, so a new channel only receives copies until a session uses it.
type uplinks struct{ inUse, newest *channel }

// use records that a session uses c. It does not replace another device's channel, because a device can roam to a forged
// address.
func (u *uplinks) use(c *channel) {
	if u.inUse == nil || u.inUse.Device == c.Device {
		u.inUse = c
	} else if u.newest == nil {
		u.newest = c
	}
}

// channelTable holds the open channels and the gateways at their other ends.
type channelTable struct {
	proxying atomic.Bool // byAddr is not empty

	mu         sync.RWMutex // guards the fields below
	partners   map[PartnerID]*partner
	partnersAt map[netip.AddrPort]*partner
	byID       map[channelID]*channel
	byDevice   map[Key][]*channel
	byAddr     map[netip.AddrPort]uplinks
}

func newChannelTable() *channelTable {
	return &channelTable{
		partners: map[PartnerID]*partner{}, partnersAt: map[netip.AddrPort]*partner{},
		byID: map[channelID]*channel{}, byDevice: map[Key][]*channel{}, byAddr: map[netip.AddrPort]uplinks{},
	}
}

// Reasons not to open a channel.
var (
	errNoPartner     = errors.New("the other gateway's WireGuard port is not known")
	errChannelNumber = errors.New("channel number is out of range or in use")
	errChannels      = errors.New("too many channels")
)

// OpenChannel opens this end of a channel to a gateway that was passed to Probe, and returns the channel number. Open the first
// end with number 0, which picks a random number or keeps the existing one, and the other end with the returned number. See
// ReviewChannels for how long a channel stays open.
func (g *Gateway) OpenChannel(c Channel, number uint32) (uint32, error) {
	device, err := g.directEndpoint(c.Addr, c.Local)
	if err != nil {
		return 0, err
	}
	opened := &channel{Channel: c, number: number, partner: g.channels.partner(c.Partner), device: device, needed: g.now()}
	if opened.partner == nil {
		return 0, errNoPartner
	}
	if !c.AtProxy {
		device.src, device.via = c.Local, opened
	}
	if number, err = g.channels.open(opened); err == nil && c.AtProxy {
		g.passEarly(channelID{opened.partner, number, true})
	}
	return number, err
}

func (t *channelTable) open(c *channel) (uint32, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	old := t.findLocked(c.Channel)
	switch {
	case old != nil && (c.number == 0 || c.number == old.number):
		old.needed = c.needed
		t.link(old, func(u *uplinks) { u.newest = old })
		return old.number, nil
	case c.number > maxChannelNumber || t.byID[c.id()] != nil:
		return 0, errChannelNumber
	case old != nil: // the partner has restarted
		t.close(old)
	case len(t.byID) >= maxChannels || len(t.byDevice[c.Device]) >= channelsPerDevice:
		return 0, errChannels
	}
	for c.number == 0 || t.byID[c.id()] != nil {
		var random [4]byte
		rand.Read(random[:])
		c.number = le.Uint32(random[:]) & maxChannelNumber
	}
	t.byID[c.id()], t.byDevice[c.Device] = c, append(t.byDevice[c.Device], c)
	t.link(c, func(u *uplinks) { u.newest = c })
	return c.number, nil
}

// link applies change to the uplinks of c's address, if this gateway is c's proxy. Called with mu held.
func (t *channelTable) link(c *channel, change func(*uplinks)) {
	if !c.AtProxy {
		return
	}
	u := t.byAddr[c.Addr]
	change(&u)
	if t.byAddr[c.Addr] = u; u == (uplinks{}) {
		delete(t.byAddr, c.Addr)
	}
	t.proxying.Store(len(t.byAddr) > 0)
}

// close is called with mu held.
func (t *channelTable) close(c *channel) {
	delete(t.byID, c.id())
	rest := slices.DeleteFunc(t.byDevice[c.Device], func(o *channel) bool { return o == c })
	if t.byDevice[c.Device] = rest; len(rest) == 0 {
		delete(t.byDevice, c.Device)
	}
	t.link(c, func(u *uplinks) {
		if u.inUse == c {
			u.inUse = nil
		}
		if u.newest == c {
			u.newest = nil
		}
	})
}

// ReviewChannels calls inUse for the channels of the given devices, or for all channels if none is given. It closes channels
// that were neither used nor opened within RekeyTimeout. Call it about once a second. No lock is held during inUse.
func (g *Gateway) ReviewChannels(inUse func(Channel) bool, devices ...Key) {
	t := g.channels
	for _, c := range t.list(devices) {
		used, now := inUse(c.Channel), g.now()
		t.mu.Lock()
		switch {
		case t.byID[c.id()] != c:
		case used:
			c.needed = now
			t.link(c, func(u *uplinks) { u.use(c) })
		case now-c.needed >= channelLinger:
			t.close(c)
		}
		t.mu.Unlock()
	}
}

// Channels returns the open channels in no particular order.
func (g *Gateway) Channels() (open []Channel) {
	for _, c := range g.channels.list(nil) {
		open = append(open, c.Channel)
	}
	return open
}

func (t *channelTable) list(devices []Key) (channels []*channel) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	if len(devices) == 0 {
		return slices.Collect(maps.Values(t.byID))
	}
	for _, k := range devices {
		channels = append(channels, t.byDevice[k]...)
	}
	return channels
}

func (t *channelTable) find(c Channel) *channel {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.findLocked(c)
}

func (t *channelTable) findLocked(c Channel) *channel {
	for _, open := range t.byDevice[c.Device] {
		if open.Channel == c {
			return open
		}
	}
	return nil
}

// numbered returns the channel with the given number to the gateway at address from, or nil.
func (t *channelTable) numbered(from netip.AddrPort, number uint32, atProxy bool) *channel {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.byID[channelID{t.partnersAt[from], number, atProxy}]
}

func (t *channelTable) uplinksOf(from netip.AddrPort) uplinks {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.byAddr[from]
}
