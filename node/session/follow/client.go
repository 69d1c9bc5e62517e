package follow

import (
	"net/netip"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"gatemesh/cluster"
	"gatemesh/vpn/agent/control"
)

// Limits of each device. Pings have a budget of their own, so that a large fetch does not look like a broken path.
const (
	requestRate  = 200 // pings a second, and as many other requests
	requestBurst = 200
	maxWaiting   = 8 // requests that wait until the device has been read

	saveBurst    = 8           // writes to the store, which every gateway has to copy; then
	saveInterval = time.Minute // one in this time

	maxPushes       = 9 // of one version, over 16 s; after them the client learns of the version by its next ping
	pushInterval    = 400 * time.Millisecond
	maxPushInterval = 8 * pushInterval

	// maxSilent is the number of handshakes and takeovers without a request after which a device counts as a stock
	// client again. A client pings several times between two rekeys.
	maxSilent = 3
)

// client is the state of one device that has sent a request, or whose client is on record.
type client struct {
	key                   cluster.Key
	pings, fetches, saves *rate.Limiter
	waiting               []control.Request

	device  *cluster.Device // nil until it has been read
	file    cluster.DeviceFile
	config  control.Encoded
	backups []cluster.BackupGateway // in config

	heard  bool            // it has sent a request
	has    uint64          // the version in its last ping
	report *control.Report // that it has sent, until the store has it

	silent int // handshakes and takeovers since its last request

	pushesLeft int
	nextPush   time.Time
}

func newClient(k cluster.Key) *client {
	return &client{
		key: k, pings: rate.NewLimiter(requestRate, requestBurst), fetches: rate.NewLimiter(requestRate, requestBurst),
		saves: rate.NewLimiter(rate.Every(saveInterval), saveBurst),
	}
}

// sender is who has sent a request, judged by its source address.
type sender int

const (
	fromStranger sender = iota // gets no answer
	fromUnknown                // the device or a host behind it: gets an answer, but changes nothing
	fromDevice
)

// senderOf judges a source address. A client whose address has changed, as after a conflict, asks from its old address in the
// pool until it has learned the new one. A host behind a branch can forge such an address.
func (c *client) senderOf(source netip.Addr, pool []netip.Prefix) sender {
	switch {
	case slices.Contains(c.device.Addresses, source):
		return fromDevice
	case !slices.ContainsFunc(pool, func(p netip.Prefix) bool { return p.Contains(source) }):
		return fromStranger
	case len(c.device.Networks) > 0:
		return fromUnknown
	}
	return fromDevice
}

func (c *client) allows(r control.Request, now time.Time) bool {
	if r.Ping {
		return c.pings.AllowN(now, 1)
	}
	return c.fetches.AllowN(now, 1)
}

// setReport keeps a report, which may be nil, unless the store has the same.
func (c *client) setReport(r *control.Report) {
	saved := c.file.Client
	if r != nil && saved != nil && *r == (control.Report{Version: saved.Version, OS: saved.OS, Hostname: saved.Hostname}) {
		r = nil
	}
	c.report = r
}

// versionToPush is 0, which asks for a report, while there is none.
func (c *client) versionToPush() uint64 {
	if c.report == nil && c.file.Client == nil {
		return 0
	}
	return c.config.Version()
}

// needsPush reports whether the client is not known to be up to date, and may be told so again.
func (c *client) needsPush() bool {
	upToDate := c.has != 0 && c.has == c.versionToPush()
	return !upToDate && c.pushesLeft > 0 && c.config.Version() != 0 && (c.heard || c.file.Client != nil)
}

// countPush counts a push, and sets the time of the next push. From the third push on the interval doubles.
func (c *client) countPush(now time.Time) {
	c.pushesLeft--
	doublings := max(maxPushes-c.pushesLeft-2, 0)
	c.nextPush = now.Add(min(pushInterval<<doublings, maxPushInterval))
}

// restartPushes has the client pushed to at once, if it needs that.
func (c *client) restartPushes() { c.pushesLeft, c.nextPush = maxPushes, time.Time{} }

// onServing counts a handshake or takeover, and has the client pushed to unless it is up to date.
func (c *client) onServing() {
	if c.silent++; c.silent >= maxSilent {
		c.heard, c.has, c.report = false, 0, nil
	}
	if c.has != c.config.Version() {
		c.restartPushes()
	}
}

// record returns what the store should have, and whether it has something else. The record is nil if the client is
// gone. Otherwise nothing is known until the client has acknowledged the current configuration.
func (c *client) record() (_ *cluster.Client, unsaved bool) {
	var r cluster.Client
	switch {
	case c.silent >= maxSilent:
		return nil, c.file.Client != nil
	case c.has == 0 || c.has != c.versionToPush():
		return nil, false
	case c.report != nil:
		r = cluster.Client{Version: c.report.Version, OS: c.report.OS, Hostname: c.report.Hostname}
	default:
		r = *c.file.Client
	}
	r.Backups = c.backups
	return &r, !r.Equal(c.file.Client)
}
