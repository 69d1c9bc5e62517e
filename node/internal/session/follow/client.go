package follow

import (
	"net/netip"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"gatemesh/cluster/model"
	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
)

// Per-device limits. Pings have a separate budget, so that a large fetch does not make the path look broken.
const (
	requestRate  = 200 // requests per second; pings and other requests are counted separately
	requestBurst = 200
	maxWaiting   = 8 // maximum requests queued until the device's record has been read

	saveBurst    = 8           // burst of store writes, which all gateways must replicate
	saveInterval = time.Minute // minimum time between store writes after the burst

	// pushes per version, spread over 16 s; after that, the client learns the version from its next ping
	maxPushes       = 9
	pushInterval    = 400 * time.Millisecond
	maxPushInterval = 8 * pushInterval

	// maxSilent is the number of handshakes and takeovers without a request after which a device is treated as a stock
	// client again. Handshakes less than countInterval apart count once, because a move can cause several between two
	// pings. Our client never reaches maxSilent, because it pings at least once in countInterval.
	maxSilent     = 3
	countInterval = time.Minute
)

// client is the state of a device that has sent a request, or that the store records as running our client.
type client struct {
	key                   model.Key
	pings, fetches, saves *rate.Limiter
	waiting               []control.Request

	device    *model.Device // nil until it has been read from the store
	file      model.DeviceFile
	config    control.Encoded
	backups   []model.BackupGateway // the backup gateways listed in config
	endpoints []model.EndpointHash  // what to record when the client has config; see knownEndpoints

	domains []string // the DNS domains in config

	heard  bool            // the client has sent a request
	has    uint64          // the configuration version in the client's last ping
	report *control.Report // received from the client, and not yet stored

	silent  int       // handshakes and takeovers since its last request
	counted time.Time // when silent was last incremented

	pushesLeft int
	nextPush   time.Time
}

func newClient(k model.Key) *client {
	return &client{
		key:     k,
		pings:   rate.NewLimiter(requestRate, requestBurst),
		fetches: rate.NewLimiter(requestRate, requestBurst),
		saves:   rate.NewLimiter(rate.Every(saveInterval), saveBurst),
	}
}

// sender classifies a request by its source address.
type sender int

const (
	fromOutsidePool sender = iota // ignored
	fromUnknown                   // may be the device or a host behind it; the request is answered but changes no state
	fromDevice
)

// senderOf classifies the source address of a request. Any pool address counts as the device's own. The reason is that
// a device's address can change, for example after a conflict, and the client keeps using the old address until it
// learns the new one. A branch is the exception, because a host behind the branch could forge a pool address.
func (c *client) senderOf(source netip.Addr, pool []netip.Prefix) sender {
	switch {
	case slices.Contains(c.device.Addresses, source):
		return fromDevice
	case !slices.ContainsFunc(pool, func(p netip.Prefix) bool { return p.Contains(source) }):
		return fromOutsidePool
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

// setReport keeps the report r until it is saved, unless the store already has the same values. The report may be nil.
func (c *client) setReport(r *control.Report) {
	saved := c.file.Client
	if r != nil && saved != nil && *r == (control.Report{
		Version:  saved.Version,
		OS:       saved.OS,
		Hostname: saved.Hostname,
		Assigned: saved.Assigned,
		Degraded: saved.Degraded,
		FileKey:  saved.FileKey,
	}) {
		r = nil
	}
	c.report = r
}

// versionToPush returns the configuration's version, or 0 if the client has not reported yet. Pushing 0 requests a
// report.
func (c *client) versionToPush() uint64 {
	if c.report == nil && c.file.Client == nil {
		return 0
	}
	return c.config.Version()
}

// needsPush reports whether the client may be out of date and has push attempts left.
func (c *client) needsPush() bool {
	upToDate := c.has != 0 && c.has == c.versionToPush()
	return !upToDate && c.pushesLeft > 0 && c.config.Version() != 0 && (c.heard || c.file.Client != nil)
}

// countPush counts a push, and sets the time of the next push. From the third push on the interval doubles.
func (c *client) countPush(now time.Time) {
	c.pushesLeft--
	backoff := loop.Backoff{Min: pushInterval, Max: maxPushInterval}
	c.nextPush = now.Add(backoff.Doubled(maxPushes - c.pushesLeft - 2))
}

// restartPushes resets the push schedule, so that a needed push is sent at once.
func (c *client) restartPushes() {
	c.pushesLeft = maxPushes
	c.nextPush = time.Time{}
}

// onServing counts a handshake or takeover, and restarts the pushes unless the client is up to date.
func (c *client) onServing(now time.Time) {
	if c.silent == 0 || now.Sub(c.counted) >= countInterval {
		c.silent++
		c.counted = now
	}
	if c.silent >= maxSilent {
		c.heard = false
		c.has = 0
		c.report = nil
	}
	if c.has != c.config.Version() {
		c.restartPushes()
	}
}

// record returns the client record to store, and whether it differs from the stored one. The record is nil if the
// device no longer runs our client. Until the client has acknowledged the current configuration, the result is (nil,
// false).
func (c *client) record() (_ *model.Client, unsaved bool) {
	var r model.Client
	switch {
	case c.silent >= maxSilent:
		return nil, c.file.Client != nil
	case c.has == 0 || c.has != c.versionToPush():
		return nil, false
	case c.report != nil:
		r = model.Client{
			Version:  c.report.Version,
			OS:       c.report.OS,
			Hostname: c.report.Hostname,
			Assigned: c.report.Assigned,
			Degraded: c.report.Degraded,
			FileKey:  c.report.FileKey,
		}
	default:
		r = *c.file.Client
	}
	r.Backups = c.backups
	r.Endpoints = c.endpoints
	return &r, !r.Equal(c.file.Client)
}

// knownEndpoints returns [model.Client.Endpoints] for a client that has the given configuration, and had the given
// record, which may be nil. A client remembers gateways that have left its list. The result therefore changes only with
// a new endpoint, and a gateway that stops or restarts causes no write for each client.
func knownEndpoints(config control.Config, before *model.Client) []model.EndpointHash {
	shared := func(g control.Gateway) bool { return g.Name == g.Endpoint }
	if config.Preferred != "" || len(config.Gateways) > model.MaxClientEndpoints ||
		slices.ContainsFunc(config.Gateways, shared) {
		return nil
	}
	var known, listed []model.EndpointHash
	if before != nil {
		known = before.Endpoints
	}
	for _, g := range config.Gateways {
		listed = append(listed, model.HashEndpoint(g.Endpoint))
	}
	if !slices.ContainsFunc(listed, func(h model.EndpointHash) bool { return !slices.Contains(known, h) }) {
		return known
	}
	former := slices.DeleteFunc(slices.Clone(known), func(h model.EndpointHash) bool {
		return slices.Contains(listed, h)
	})
	return append(listed, former[:min(len(former), control.MaxFormer, model.MaxClientEndpoints-len(listed))]...)
}
