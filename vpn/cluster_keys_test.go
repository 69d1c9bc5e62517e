package vpn_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// rotation is two gateways in the middle of a key rotation. The world's key is the old key.
type rotation struct {
	*world
	a, b       *gateway
	old, fresh vpn.ClusterKey
	newPublic  vpn.Key
}

func rotating(t *testing.T, test func(t *testing.T, r *rotation)) {
	onBothPaths(t, func(t *testing.T, w *world) {
		r := &rotation{world: w, a: w.gateway("192.0.2.1"), b: w.gateway("192.0.2.2"), old: vpn.ClusterKey{Private: w.private, First: true}}
		r.fresh.Private, r.newPublic = vpntest.NewKey()
		r.setKeys(r.fresh, r.old)
		test(t, r)
	})
}

func (r *rotation) setKeys(keys ...vpn.ClusterKey) {
	for _, g := range []*gateway{r.a, r.b} {
		if err := g.SetClusterKeys(keys...); err != nil {
			r.t.Fatal(err)
		}
	}
}

func (r *rotation) newFile(c *vpntest.ClientConfig, _ *vpn.Device) { c.PeerKey = r.newPublic }

// changeFile connects a device to a under the old key, and restarts it with the new key and that endpoint.
func (r *rotation) changeFile(to netip.AddrPort) *client {
	var file vpntest.ClientConfig
	c := r.client(1, r.a.addr, func(c *vpntest.ClientConfig, _ *vpn.Device) { file = *c })
	c.ping(r.t)
	c.Close()
	time.Sleep(time.Second)
	file.Bind = r.net.Bind(c.addr.Addr())
	file.PeerKey = r.newPublic
	file.Endpoint = to
	c.Client = vpntest.NewClient(r.t, file)
	return c
}

// The successor renews each session with one initiation, under the key that the export names.
func TestClusterKeysSideBySide(t *testing.T) {
	rotating(t, func(t *testing.T, r *rotation) {
		for key, c := range map[vpn.Key]*client{r.public: r.client(1, r.a.addr), r.newPublic: r.client(2, r.a.addr, r.newFile)} {
			c.ping(t)
			if size := len(r.a.export(t, c, r.b, false)); key == r.public && size != 101+94 {
				t.Errorf("an export under the first key has %d bytes, want a header of 101 and one keypair of 94, without the key's name", size)
			}
			r.a.give(t, c, r.b)
			r.a.Drop(c.key)
			r.b.take(t, c)
			if lost := c.pings(4); lost > 0 {
				t.Errorf("%d pings were lost after the takeover, want 0", lost)
			}
			confirmed := r.b.happened(vpn.Confirmed)
			if e := confirmed[len(confirmed)-1]; e.Imported || e.ClusterKey != key {
				t.Errorf("the last confirmed session is %+v, want a new session under the key %x", e, key)
			}
		}
		if n := r.count(r.b.addr.Addr(), 1); n != 2 {
			t.Errorf("%d initiations for two devices, want 2", n)
		}
		r.b.nothingRefused(t)
	})
}

func TestInitiateTriesAllClusterKeys(t *testing.T) {
	rotating(t, func(t *testing.T, r *rotation) {
		var nowhere netip.AddrPort
		changed := r.changeFile(nowhere)
		r.a.Rehandshake(changed.key, 0)
		time.Sleep(10 * time.Millisecond)
		changed.ping(t)
		for _, c := range []*client{r.client(2, nowhere), r.client(3, nowhere, r.newFile)} {
			r.a.takeover(c)
			c.ping(t)
		}
	})
}

func TestClusterKeysRetire(t *testing.T) {
	rotating(t, func(t *testing.T, r *rotation) {
		changed := r.changeFile(r.a.addr)
		stays := r.client(2, r.a.addr) // keeps the old key
		for _, c := range []*client{changed, stays} {
			c.ping(t)
			r.a.give(t, c, r.b)
		}
		late := r.a.export(t, stays, r.b, false)
		r.setKeys(r.fresh)
		if _, err := r.b.Import(late); err == nil {
			t.Error("Import accepts a session under the retired key")
		}
		if r.b.Activity(stays.key).HasImport {
			t.Error("the copy of the session under the retired key is kept")
		}
		if !r.b.Activity(changed.key).HasImport {
			t.Error("the copy of the session under the new key is erased")
		}
		changed.ping(t)
		if lost := stays.pings(25); lost != 25 || r.a.Count() != 1 {
			t.Errorf("%d replies under the retired key, and %d sessions; want 0 and 1", 25-lost, r.a.Count())
		}
		r.setKeys()
		if changed.Ping(inner4, time.Second) {
			t.Error("a reply without any key")
		}
	})
}

// An initiation to the old key whose handshake is never finished may be forged. It is answered once, and its timestamp
// does not lock the device out.
func TestClusterKeysTimestampUnderOldKey(t *testing.T) {
	rotating(t, func(t *testing.T, r *rotation) {
		c := r.client(1, r.a.addr, r.newFile)
		forged := vpn.ForgeInitiation(t, r.private, c.key, time.Now().AddDate(100, 0, 0))
		for range 2 {
			r.a.Inject(c.key, r.a.OpenInitiation(t, forged), vpn.Route{Addr: netip.MustParseAddrPort("198.51.100.66:666")})
			time.Sleep(time.Second)
			c.ping(t)
			time.Sleep(time.Second)
		}
		r.a.WantCounters(t, "after the forged initiation, the device's, and a replay", vpn.Counters{"ResponsesSent": 2, "StaleTimestamp": 1})

		honest := r.client(2, r.a.addr)
		honest.ping(t)
		if e := r.a.happened(vpn.Confirmed)[1]; e.Received == (vpn.Timestamp{}) {
			t.Error("the timestamp of a confirmed handshake does not count")
		}
	})
}
