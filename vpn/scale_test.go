package vpn

import (
	"crypto/rand"
	"net/netip"
	"runtime"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

var (
	enrolledDevices  = testenv.Size(12500, 100000)
	connectedDevices = testenv.Size(2500, 20000)
)

// crowd is an engine that knows many devices, of which some connect. Their public keys are random bytes, because no test
// here needs a device's private key.
type crowd struct {
	*Engine
	t       *testing.T
	devices []Device
}

func newCrowd(t *testing.T) *crowd {
	devices := make([]Device, enrolledDevices)
	index := make(map[Key]int, enrolledDevices)
	for i := range devices {
		d := &devices[i]
		rand.Read(d.Key[:])
		d.Addresses = []netip.Prefix{
			netip.PrefixFrom(netip.AddrFrom4([4]byte{100, 64 | byte(i>>16), byte(i >> 8), byte(i)}), 32),
			netip.PrefixFrom(netip.AddrFrom16([16]byte(d.Key[:16])), 128),
		}
		index[d.Key] = i
	}
	e, err := New(Config{
		PrivateKey: devices[0].Key,
		Bind:       vpntest.NewInternet(1).Bind(netip.MustParseAddr("192.0.2.1")),
		TUN:        vpntest.NewTUN(0),
		Lookup: func(k Key) (Device, bool) {
			i, ok := index[k]
			return devices[i], ok
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { e.Close() })
	e.SetSendDeadline(time.Now().Add(100 * time.Hour))
	return &crowd{e, t, devices}
}

// rekeyAll gives every connected device new keys, as its initiation and first packet do.
func (c *crowd) rekeyAll() {
	for i, d := range c.devices[:connectedDevices] {
		p := c.peer(d.Key)
		if p == nil {
			var err error
			if p, err = c.newPeer(d, c.identities.current()); err != nil {
				c.t.Fatal(err)
			}
			p = c.addPeer(p)
		}
		local, err := c.indices.reserve()
		if err != nil {
			c.t.Fatal(err)
		}
		k := noise.Keys{Local: local, Remote: uint32(i)}
		rand.Read(k.Send[:])
		rand.Read(k.Receive[:])
		kp := newKeypair(p, c.identities.current(), &k, c.now(), false)
		from := newEndpoint(&vpntest.Endpoint{AddrPort: netip.AddrPortFrom(netip.AddrFrom4([4]byte{203, 0, byte(i >> 8), byte(i)}), 9)})
		if err := c.installNext(p, noise.Incoming{Timestamp: p.received}, kp, make([]byte, responseSize), from); err != nil {
			c.t.Fatal(err)
		}
		c.confirmKeypair(kp, from)
	}
	c.events.take() // as its reader does
}

// sweepAll does what is due now, and returns how many devices it looked at and how long that took.
func (c *crowd) sweepAll() (n int, took time.Duration) {
	begin := time.Now()
	for {
		p, _ := c.schedule.pop(c.now())
		if p == nil {
			break
		}
		c.fireTimers(p, c.now())
		n++
	}
	c.events.take()
	return n, time.Since(begin)
}

func heapInUse() int {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

// TestScale bounds what each of many devices costs. An enrolled device costs nothing, an idle session little memory and no
// goroutine, and an ended session almost nothing. The test prints times but does not limit them.
func TestScale(t *testing.T) {
	c := newCrowd(t)
	empty := heapInUse()
	goroutines := runtime.NumGoroutine()
	wantBytesEach := func(when string, most int) {
		t.Helper()
		got := (heapInUse() - empty) / connectedDevices
		t.Logf("%s: %d bytes for each of %d devices", when, got, connectedDevices)
		if got > most {
			t.Errorf("%s: %d bytes for each device, want at most %d", when, got, most)
		}
	}
	wantConfirmed := func(when string, want int) {
		t.Helper()
		if got := c.Count(); got != want {
			t.Errorf("%s: Count = %d, want %d", when, got, want)
		}
	}
	wantSessions := func(when string, want int) {
		t.Helper()
		if got := len(c.Sessions()); got != want {
			t.Errorf("%s: Sessions returns %d sessions, want %d", when, got, want)
		}
	}
	c.rekeyAll()
	wantBytesEach("connected and idle", 2000)
	wantConfirmed("connected and idle", connectedDevices)
	if n := runtime.NumGoroutine() - goroutines; n != 0 {
		t.Errorf("the sessions have started %d goroutines, want none", n)
	}
	begin := time.Now()
	wantSessions("connected and idle", connectedDevices)
	t.Logf("Sessions took %v", time.Since(begin))

	c.AdvanceClock(2 * time.Minute)
	c.rekeyAll()
	wantBytesEach("after a rekey, with the previous keys", 2700)
	c.AdvanceClock(61 * time.Second)
	n, took := c.sweepAll()
	t.Logf("sweep of %d deadlines took %v, %v each", n, took, took/time.Duration(connectedDevices))
	wantBytesEach("without the previous keys", 2100)
	wantConfirmed("without the previous keys", connectedDevices)
	if n != connectedDevices {
		t.Errorf("%d deadlines were due, want one for each of %d devices", n, connectedDevices)
	}

	c.AdvanceClock(RejectAfterTime)
	c.sweepAll()
	wantBytesEach("keys expired, address known", 1550)
	wantConfirmed("keys expired", 0)
	wantSessions("keys expired", connectedDevices)
	c.AdvanceClock(eraseAfter)
	n, took = c.sweepAll()
	t.Logf("end of %d devices took %v", n, took)
	wantBytesEach("gone, static secret kept", 350)
	c.staticSecrets.erase()
	wantBytesEach("gone", 200)
	wantSessions("gone", 0)
	runtime.KeepAlive(c)
}

// Among many devices, the keys that expire within a second are erased together, and never early.
func TestEraseAt(t *testing.T) {
	const expiry = time.Hour + time.Millisecond
	var e Engine
	if at := e.eraseAt(expiry); at != expiry {
		t.Errorf("among few devices: eraseAt(%v) = %v, want the same", expiry, at)
	}
	e.confirmed.Store(manyDevices)
	if at := e.eraseAt(expiry); at != time.Hour+time.Second {
		t.Errorf("among many devices: eraseAt(%v) = %v, want the next whole second", expiry, at)
	}
	if at := e.eraseAt(0); at != 0 {
		t.Errorf("without keys: eraseAt(0) = %v, want 0", at)
	}
}
