package vpn

import (
	"net/netip"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

// badInputTarget is a gateway with a device that is connected, one that is enrolled and one whose response is awaited. The
// engine does not run: the test calls its functions.
type badInputTarget struct {
	*Engine
	t              *testing.T
	p              *peer                // the connected device
	far            *keypair             // the connected device's keys
	scriptedDevice                      // enrolled
	waiting        *peer                // its response is awaited
	mine           [initiationSize]byte // the gateway's initiation to waiting
	asked          *scriptedDevice      // the device that waiting belongs to
	out            *recorder
}

var (
	innerOfVictim = netip.MustParseAddr("10.0.0.9")
	intruder      = &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("198.51.100.66:666")}
)

func newBadInputTarget(t *testing.T) *badInputTarget {
	v := &badInputTarget{t: t}
	var enrolled []Device
	v.Engine = newStoppedEngine(t)
	v.cfg.Lookup = func(k Key) (Device, bool) {
		i := slices.IndexFunc(enrolled, func(d Device) bool { return d.Key == k })
		return Device{Key: k}, i >= 0
	}
	v.p, v.far = addSession(t, v.Engine, innerOfVictim)
	v.scriptedDevice = *newScriptedDevice(t, v.Engine)
	v.asked = newScriptedDevice(t, v.Engine)
	enrolled = []Device{{Key: v.scriptedDevice.Identity.Public}, {Key: v.asked.Identity.Public}}
	waiting, err := v.newPeer(Device{Key: v.asked.Identity.Public}, v.identities.current())
	if err != nil {
		t.Fatal(err)
	}
	v.waiting = v.addPeer(waiting)
	if v.mine, _, err = v.makeInitiation(v.waiting, v.p.endpoint.Load()); err != nil {
		t.Fatal(err)
	}
	v.out = &recorder{Bind: v.cfg.Bind}
	v.cfg.Bind = v.out
	return v
}

// hear hands the gateway a datagram, and lets a worker do what it asks for.
func (v *badInputTarget) hear(m []byte) {
	buffer := make([]byte, bufferSize)
	r := &receiver{engine: v.Engine}
	r.datagram(buffer, copy(buffer, m), intruder, v.now())
	r.flush(v.now())
	for d := v.takeHandshake(); d != nil; d = v.takeHandshake() {
		v.handleHandshake(d)
	}
}

// initiation returns a valid initiation of the enrolled device.
func (v *badInputTarget) initiation() []byte { return v.scriptedDevice.initiation(v.t).message() }

// response returns the valid response that the gateway waits for.
func (v *badInputTarget) response() []byte {
	in, err := v.asked.OpenInitiation(v.mine[:])
	if err != nil {
		v.t.Fatal(err)
	}
	if _, err := in.OpenTimestamp(&v.asked.secret); err != nil {
		v.t.Fatal(err)
	}
	m, _, err := in.Respond(new(Key), 77)
	if err != nil {
		v.t.Fatal(err)
	}
	v.asked.to.PutMAC1(m[:])
	return m[:]
}

// macked gives a changed handshake message a valid mac1.
func (v *badInputTarget) macked(m []byte) []byte {
	noise.NewRemote(v.Engine.identities.current().Public).PutMAC1(m)
	return m
}

// message returns n bytes that are zero except for the type.
func message(kind uint32, n int) []byte {
	m := make([]byte, n)
	le.PutUint32(m, kind)
	return m
}

// flip returns a copy of m with one bit of the given byte changed.
func flip(m []byte, at int) []byte {
	m = slices.Clone(m)
	m[at] ^= 1
	return m
}

// progress are the counters that rise for good messages.
var progress = []string{"RxPackets", "RxBytes", "InitiationsReceived", "InitiationsInjected", "Unreachable", "UnderLoad"}

// raised returns the names of the other counters that have risen, once for each increment.
func raised(before, after Stats) (names []string) {
	b, a := reflect.ValueOf(before), reflect.ValueOf(after)
	for i := range b.NumField() {
		name := b.Type().Field(i).Name
		if slices.Contains(progress, name) {
			continue
		}
		for range a.Field(i).Uint() - b.Field(i).Uint() {
			names = append(names, name)
		}
	}
	return names
}

// TestBadInput hands a gateway what it must refuse. Each raises one counter, nothing is answered, written to the TUN or
// changed, and the connected device is served afterwards.
func TestBadInput(t *testing.T) {
	for name, test := range map[string]struct {
		counter string
		offer   func(v *badInputTarget)
	}{
		"truncated initiation":           {"Malformed", func(v *badInputTarget) { v.hear(v.initiation()[:147]) }},
		"truncated response":             {"Malformed", func(v *badInputTarget) { v.hear(v.response()[:91]) }},
		"truncated cookie":               {"Malformed", func(v *badInputTarget) { v.hear(message(typeCookie, 63)) }},
		"truncated transport":            {"Malformed", func(v *badInputTarget) { v.hear(sealed(v.t, v.far, "")[:31]) }},
		"truncated transport with data":  {"Forged", func(v *badInputTarget) { v.hear(sealed(v.t, v.far, "0123456789abcdef")[:40]) }},
		"oversized initiation":           {"Malformed", func(v *badInputTarget) { v.hear(append(v.initiation(), 0)) }},
		"oversized response":             {"Malformed", func(v *badInputTarget) { v.hear(append(v.response(), 0)) }},
		"oversized cookie":               {"Malformed", func(v *badInputTarget) { v.hear(message(typeCookie, 65)) }},
		"oversized transport":            {"Forged", func(v *badInputTarget) { v.hear(append(sealed(v.t, v.far, ""), make([]byte, 65000)...)) }},
		"type 0":                         {"Malformed", func(v *badInputTarget) { v.hear(message(0, 148)) }},
		"type 5":                         {"Malformed", func(v *badInputTarget) { v.hear(message(5, 148)) }},
		"reserved byte":                  {"Malformed", func(v *badInputTarget) { v.hear(flip(v.initiation(), 3)) }},
		"response as initiation":         {"Malformed", func(v *badInputTarget) { v.hear(message(typeInitiation, responseSize)) }},
		"one byte":                       {"Malformed", func(v *badInputTarget) { v.hear([]byte{4}) }},
		"initiation without mac1":        {"BadMAC", func(v *badInputTarget) { v.hear(flip(v.initiation(), 116)) }},
		"response without mac1":          {"BadMAC", func(v *badInputTarget) { v.hear(flip(v.response(), 60)) }},
		"initiation to another cluster":  {"BadMAC", func(v *badInputTarget) { v.hear(newBadInputTarget(v.t).initiation()) }},
		"our initiation reflected":       {"BadMAC", func(v *badInputTarget) { v.hear(v.mine[:]) }},
		"our data reflected":             {"UnknownIndex", func(v *badInputTarget) { v.hear(sealed(v.t, v.p.current.Load(), "")) }},
		"initiation, forged ephemeral":   {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(flip(v.initiation(), 8))) }},
		"initiation, zero ephemeral":     {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(append(v.initiation()[:8], make([]byte, 140)...))) }},
		"initiation, forged static":      {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(flip(v.initiation(), 40))) }},
		"initiation, forged timestamp":   {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(flip(v.initiation(), 88))) }},
		"initiation of unknown device":   {"UnknownDevice", func(v *badInputTarget) { v.hear(newScriptedDevice(v.t, v.Engine).initiation(v.t).message()) }},
		"response that nobody awaits":    {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(flip(v.response(), 8))) }},
		"response, forged ephemeral":     {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(flip(v.response(), 12))) }},
		"response, forged tag":           {"BadHandshake", func(v *badInputTarget) { v.hear(v.macked(flip(v.response(), 44))) }},
		"response, too late":             {"BadHandshake", func(v *badInputTarget) { m := v.response(); v.AdvanceClock(6 * time.Second); v.hear(m) }},
		"cookie for nobody":              {"BadHandshake", func(v *badInputTarget) { v.hear(message(typeCookie, cookieSize)) }},
		"cookie, forged":                 {"BadHandshake", func(v *badInputTarget) { m := message(typeCookie, cookieSize); copy(m[4:8], v.mine[4:8]); v.hear(m) }},
		"data for nobody":                {"UnknownIndex", func(v *badInputTarget) { v.hear(flip(sealed(v.t, v.far, ""), 6)) }},
		"data, forged counter":           {"Forged", func(v *badInputTarget) { v.hear(flip(sealed(v.t, v.far, ""), 9)) }},
		"data, forged":                   {"Forged", func(v *badInputTarget) { v.hear(flip(sealed(v.t, v.far, "data"), 17)) }},
		"data, old keys":                 {"Expired", func(v *badInputTarget) { m := sealed(v.t, v.far, ""); v.AdvanceClock(RejectAfterTime); v.hear(m) }},
		"data, replayed":                 {"Replayed", func(v *badInputTarget) { m := sealed(v.t, v.far, ""); v.hear(m); v.hear(m) }},
		"data, last counter and one":     {"Replayed", func(v *badInputTarget) { v.hear(beyond(v.t, v.far)) }},
		"data, no packet":                {"BadPacket", func(v *badInputTarget) { v.hear(sealed(v.t, v.far, "no packet at all")) }},
		"data, packet cut short":         {"BadPacket", func(v *badInputTarget) { v.hear(sealed(v.t, v.far, string(echoOf(innerOfVictim)[:40]))) }},
		"data, another's address":        {"BadSource", func(v *badInputTarget) { v.hear(sealed(v.t, v.far, string(echoOf(innerOfVictim.Next())))) }},
		"data, another family's address": {"BadSource", func(v *badInputTarget) { v.hear(sealed(v.t, v.far, string(echoOf(absent6)))) }},
		"injected: no initiation": {"Malformed", func(v *badInputTarget) {
			v.Inject(Key{}, message(typeResponse, responseSize), Route{Addr: intruder.AddrPort})
		}},
		"injected: no address": {"Malformed", func(v *badInputTarget) {
			v.Inject(Key{}, v.OpenInitiation(v.t, v.initiation()), Route{Addr: netip.AddrPort{}})
		}},
		"called at no address": {"RequestsDropped", func(v *badInputTarget) {
			v.Initiate(v.scriptedDevice.Identity.Public, Route{Addr: netip.AddrPortFrom(innerOfVictim, 0)})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				v := newBadInputTarget(t)
				at := v.p.endpoint.Load()
				before := v.Stats()
				test.offer(v)
				if got := raised(before, v.Stats()); !slices.Equal(got, []string{test.counter}) {
					t.Errorf("raised %v, want %s", got, test.counter)
				}
				if n := len(v.out.sent); n != 0 {
					t.Errorf("the gateway has sent %d datagrams, want 0", n)
				}
				if n := len(v.tun().(*vpntest.TUN).Packets()); n != 0 {
					t.Errorf("the gateway has written %d packets to the TUN, want 0", n)
				}
				authentic := slices.Contains([]string{"Replayed", "BadPacket", "BadSource"}, test.counter)
				if !authentic && v.p.endpoint.Load() != at {
					t.Error("the endpoint of the connected device has changed")
				}
				v.WantPeers(t, "afterwards", 2)
				if v.waiting.pending == nil || !v.waiting.hasNoKeys() {
					t.Error("the gateway's own handshake has ended, want it still pending")
				}
			})
		})
	}
}

// A valid initiation and a valid response are accepted only once.
func TestReplaysAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newBadInputTarget(t)
		initiation, response := v.initiation(), v.response()
		v.hear(initiation)
		v.hear(response)
		v.WantCounters(t, "after the valid messages", Counters{"ResponsesSent": 1, "ResponsesReceived": 1})
		keys := v.waiting.current.Load()
		if keys == nil {
			t.Fatal("the valid response has made no session")
		}

		sent := len(v.out.sent)
		before := v.Stats()
		time.Sleep(time.Second) // longer than initiationInterval
		v.hear(initiation)
		v.hear(response)
		if got, want := raised(before, v.Stats()), []string{"BadHandshake", "StaleTimestamp"}; !slices.Equal(got, want) {
			t.Errorf("the replays have raised %v, want %v", got, want)
		}
		if len(v.out.sent) != sent {
			t.Error("a replay was answered")
		}
		if v.waiting.current.Load() != keys {
			t.Error("the replayed response has replaced the keys")
		}

		before = v.Stats()
		v.hear(v.initiation())
		v.hear(v.initiation())
		if got := raised(before, v.Stats()); !slices.Contains(got, "TooFrequent") {
			t.Errorf("two new initiations at once have raised %v, want TooFrequent", got)
		}
	})
}

// beyond is an authentic message with the first counter that is not accepted any more.
func beyond(t *testing.T, kp *keypair) []byte {
	t.Helper()
	b := make([]byte, keepaliveSize)
	le.PutUint32(b, typeTransport)
	le.PutUint32(b[4:], kp.sealer.remote)
	le.PutUint64(b[8:], RejectAfterMessages)
	le.PutUint64(kp.sealer.nonce[4:], RejectAfterMessages)
	kp.sealer.aead.Seal(b[headerSize:headerSize], kp.sealer.nonce[:], nil, nil)
	return b
}

func echoOf(from netip.Addr) []byte {
	to := netip.MustParseAddr("10.0.0.1")
	if from.Is6() {
		to = netip.MustParseAddr("fd00::1")
	}
	return vpntest.EchoRequest(from, to, 1, 1, make([]byte, 20))
}
