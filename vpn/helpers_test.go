package vpn

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/udp"
	"gatemesh/vpn/vpntest"
)

const (
	heavySize = 1420 // of the packets of a heavy device
	perPart   = partSize / (headerSize + heavySize + tagSize)
)

var heavyAddr = netip.MustParseAddr("10.0.0.9")

// helpedTeam returns a team that shares with n helpers whatever its load; with 0 it never does.
func helpedTeam(tb testing.TB, e *Engine, n int) team {
	ctx, cancel := context.WithCancel(context.Background())
	var group errgroup.Group
	tb.Cleanup(func() { cancel(); group.Wait() })
	return team{offers: e.startHelpers(ctx, &group, n), load: load{shares: true}}
}

type writeFuncTUN struct {
	wgtun.Device
	write func(packet []byte)
}

func (t writeFuncTUN) Write(packets [][]byte, offset int) (int, error) {
	for _, p := range packets {
		t.write(p[offset:])
	}
	runtime.Gosched() // helpers get their turn on one core, too
	return len(packets), nil
}

// numbered is a packet that carries n at both ends.
func numbered(src, dst string, n, size int) []byte {
	p := udpPacket(src, dst, 1, 7, size-28)
	be.PutUint32(p[28:], uint32(n))
	be.PutUint32(p[size-4:], uint32(n))
	return p
}

// fillBuffer seals a buffer's worth of packets, numbered from n.
func fillBuffer(s *udp.Segments, far *keypair, n int, from conn.Endpoint) {
	s.Size = headerSize + heavySize + tagSize
	s.N = 0
	s.From = from
	for i := range perPart {
		b := s.Buffer[s.N:][:s.Size]
		sealPacket(far, b, copy(b[headerSize:], numbered("10.0.0.9", "192.168.0.1", n+i, heavySize)), defaultMTU)
		s.N += s.Size
	}
}

// nextKeys gives a device an unconfirmed keypair, and returns its far end.
func nextKeys(e *Engine, p *peer) *keypair {
	local, _ := e.indices.reserve()
	a, _ := vpntest.NewKey()
	b, _ := vpntest.NewKey()
	kp := newKeypair(p, e.identities.current(), &noise.Keys{Send: b, Receive: a, Local: local, Remote: 7}, e.now(), false)
	p.mu.Lock()
	defer p.mu.Unlock()
	e.eraseKeypairs(p.next)
	p.next = kp
	e.indices.put(kp)
	return newKeypair(nil, nil, &noise.Keys{Send: a, Receive: b, Local: 7, Remote: local}, e.now(), true)
}

// roughUpload receives batches with replays, forgeries, new addresses and new keys, the same in each call. It returns
// what the gateway has made of them.
func roughUpload(t *testing.T, helpers int) (story []string, stats Stats) {
	e := newStoppedEngine(t)
	p, far := addSession(t, e, heavyAddr)
	discardEdges(e)
	var dev wgtun.Device = writeFuncTUN{e.tun(), func(packet []byte) {
		n := int(be.Uint32(packet[28:]))
		story = append(story, fmt.Sprint(n, bytes.Equal(packet, numbered("10.0.0.9", "192.168.0.1", n, heavySize))))
	}}
	e.dev.Store(&dev)
	r := &receiver{engine: e}
	team := helpedTeam(t, e, helpers)
	batch := udp.NewSegments()
	random := rand.New(rand.NewPCG(1, 2))
	port := uint16(9)
	from := func(port uint16) conn.Endpoint {
		return &vpntest.Endpoint{AddrPort: netip.AddrPortFrom(netip.MustParseAddr("203.0.113.1"), port)}
	}
	for round := range 40 {
		next := far
		if round%4 == 3 {
			next = nextKeys(e, p)
		}
		for i := range batch {
			if i == round%len(batch) {
				far = next
			}
			s := &batch[i]
			fillBuffer(s, far, (round*len(batch)+i)*perPart, from(port))
			switch at := random.IntN(perPart) * s.Size; random.IntN(10) {
			case 0: // a forged counter, which must not move the replay window
				le.PutUint64(s.Buffer[at+8:], 1<<40)
			case 1: // a replay
				copy(s.Buffer[at:][:s.Size], s.Buffer)
			case 2: // replays from another port, which must not move the device
				s.N = copy(s.Buffer, batch[max(i, 1)-1].Buffer[:s.N])
				s.From = from(666)
			case 3: // the device roams
				port++
				s.From = from(port)
			case 4: // an unknown message type
				s.Buffer[at] = 9
			case 5: // a truncated message
				s.N -= s.Size - 5
			}
		}
		r.receiveBatch(&team, batch, e.now())
		story = append(story, fmt.Sprint(p.endpoint.Load().addr, p.current.Load().local == far.sealer.remote))
	}
	for _, part := range team.parts {
		if part.cipher != (cipherLoan{}) {
			t.Error("a part has kept its key")
		}
	}
	return story, e.Stats()
}

func TestHelpersChangeNothingInAnUpload(t *testing.T) {
	want, alone := roughUpload(t, 0)
	got, helped := roughUpload(t, 3)
	if alone.Helped != 0 || helped.Helped == 0 {
		t.Fatalf("Stats.Helped is %d without helpers and %d with helpers, want 0 and more", alone.Helped, helped.Helped)
	}
	if min(alone.Forged, alone.Replayed, alone.Malformed) == 0 || len(want) < 10000 {
		t.Fatalf("the upload has %d packets and the counters %+v, want 10,000 and each kind of fault", len(want), alone)
	}
	helped.Helped = 0
	if diff := cmp.Diff(alone, helped); diff != "" {
		t.Errorf("the counters differ (-alone +helped):\n%s", diff)
	}
	if !slices.Equal(got, want) {
		t.Errorf("the packets and endpoints differ (-alone +helped):\n%s", cmp.Diff(want, got))
	}
}

// A message that was opened with a borrowed cipher counts only if the keys still exist.
func TestErasedKeysAcceptNothing(t *testing.T) {
	e := newStoppedEngine(t)
	p, far := addSession(t, e, heavyAddr)
	written := 0
	key := aeadKey(p.current.Load().opener.aead)
	var dev wgtun.Device = writeFuncTUN{e.tun(), func([]byte) { written++; e.endSession(p, true) }}
	e.dev.Store(&dev)
	team := helpedTeam(t, e, 3)
	batch := udp.NewSegments()
	for i := range batch {
		fillBuffer(&batch[i], far, 0, p.endpoint.Load())
	}
	(&receiver{engine: e}).receiveBatch(&team, batch, e.now())
	if written != perPart {
		t.Errorf("%d packets were written, want only the first part's %d", written, perPart)
	}
	e.WantCounters(t, "after the session has ended in the first part", Counters{"Expired": uint64((len(batch) - 1) * perPart)})
	if *key != (Key{}) {
		t.Error("the borrowed cipher has kept its key")
	}
}

func TestHelpersLeaveProxiedMessagesAlone(t *testing.T) {
	p := newIdleProxy(t)
	_, far := addSession(t, p.engine, heavyAddr)
	team := helpedTeam(t, p.engine, 3)
	batch := udp.NewSegments()
	far.sealer.aead = noise.NewAEAD(&Key{1}) // the serving gateway has drawn the same index
	for i := range batch {
		fillBuffer(&batch[i], far, 0, proxiedAddr)
	}
	p.sent = nil
	(&receiver{engine: p.engine}).receiveBatch(&team, batch, p.engine.now())
	if len(p.sent) != len(batch)*perPart {
		t.Errorf("%d messages were passed on, want %d", len(p.sent), len(batch)*perPart)
	}
}

// download is a transmitter with helpers, whose device checks what it gets.
type download struct {
	transmitter
	peer    *peer
	buffers [][]byte
	sizes   []int
	sent    int
	got     []int
	onSend  func()
}

func newDownload(t *testing.T) *download {
	e := newStoppedEngine(t)
	p, far := addSession(t, e, heavyAddr)
	d := &download{transmitter: transmitter{engine: e, team: helpedTeam(t, e, 3)}, peer: p, onSend: runtime.Gosched}
	for range maxParts * perPart {
		d.buffers = append(d.buffers, make([]byte, headerSize+heavySize+tagSize))
		d.sizes = append(d.sizes, 0)
	}
	e.cfg.Bind = sendFuncBind{discardBind{e.cfg.Bind}, func(messages [][]byte) {
		for _, m := range messages {
			plain, result := far.opener.open(m) // it refuses a counter that was used before
			if result != opened {
				t.Errorf("message %d: result %d", le.Uint64(m[8:]), result)
			} else if len(plain) > 0 {
				n := int(be.Uint32(plain[28:]))
				if want := d.packet(n); !bytes.Equal(plain, append(want, make([]byte, padded(len(want), defaultMTU)-len(want))...)) {
					t.Errorf("packet %d has changed", n)
				}
				d.got = append(d.got, n)
			}
		}
		if len(messages[0]) > keepaliveSize {
			d.onSend()
		}
	}}
	return d
}

// packet returns packet number n. Every 47th packet is shorter than the others.
func (d *download) packet(n int) []byte {
	return numbered("192.168.0.1", "10.0.0.9", n, heavySize-n%47/46*(n%1000))
}

func (d *download) batch() {
	for i, b := range d.buffers {
		d.sizes[i] = copy(b[headerSize:], d.packet(d.sent))
		d.sent++
	}
	d.sendBatch(d.buffers, d.sizes, d.engine.now())
}

// check requires that the device has got the first n packets, in order.
func (d *download) check(t *testing.T, n int) {
	t.Helper()
	want := make([]int, n)
	for i := range want {
		want[i] = i
	}
	if !slices.Equal(d.got, want) {
		t.Errorf("the device has %d packets, sorted: %v; want the first %d in order", len(d.got), slices.IsSorted(d.got), n)
	}
}

func TestHelpersKeepADownloadInOrder(t *testing.T) {
	d := newDownload(t)
	var keepalives sync.WaitGroup
	for range 20 {
		keepalives.Go(func() { d.engine.sendKeepalive(d.peer) })
		d.batch()
	}
	keepalives.Wait()
	d.check(t, d.sent)
	if d.engine.Stats().Helped == 0 {
		t.Error("no helper has sealed")
	}
}

func TestHelpersKeepToTheCounters(t *testing.T) {
	d := newDownload(t)
	s := &d.peer.current.Load().sealer
	s.setStopped(true)
	d.batch()
	d.check(t, 0)

	const left = 2*perPart + 7
	d.sent = 0
	s.setStopped(false)
	s.next.Store(s.limit.Load() - left)
	d.batch()
	d.check(t, left)
	if s.next.Load() != s.limit.Load() {
		t.Errorf("the next counter is %d, want the limit, %d", s.next.Load(), s.limit.Load())
	}
}

// The parts that have their counters are sealed under the real key, and the last part overwrites that key.
func TestEraseDuringASharedDownload(t *testing.T) {
	d := newDownload(t)
	d.team.offers = make(chan *part) // no helper takes a part, so each part is sealed after the previous part was sent
	kp := d.peer.current.Load()
	key := aeadKey(kp.sealer.aead)
	d.onSend = kp.erase
	d.batch()
	d.check(t, d.sent)
	if *key != (Key{}) {
		t.Error("the borrowed cipher has kept its key")
	}
}

func TestHelpersKeepToTheSendDeadline(t *testing.T) {
	d := newDownload(t)
	d.onSend = func() { d.engine.SetSendDeadline(time.Time{}) }
	d.batch()
	d.check(t, perPart)
}

func TestLockWaitsAreCounted(t *testing.T) {
	e := newStoppedEngine(t)
	p, far := addSession(t, e, heavyAddr)
	discardEdges(e)
	kp := p.current.Load()
	m, _ := far.sealer.seal(make([]byte, keepaliveSize), 0)
	for mu, use := range map[*keyMutex]func(){
		&kp.sealer.mu: func() { e.sendKeepalive(p) },
		&kp.opener.mu: func() {
			(&receiver{engine: e}).receiveBatch(new(team), []udp.Segments{{Buffer: m, N: len(m), Size: len(m), From: p.endpoint.Load()}}, e.now())
		},
	} {
		var user sync.WaitGroup
		mu.Lock()
		user.Go(use)
		for end := time.Now().Add(10 * time.Second); mu.waits.Load() == 0 && time.Now().Before(end); {
			runtime.Gosched()
		}
		mu.Unlock()
		user.Wait()
	}
	e.sendKeepalive(p)
	e.WantCounters(t, "after two uses that waited and one that did not", Counters{"LockWaits": 2})
}

// heavyUpload returns a function that receives a full batch of one device. It opens the same messages each time.
func heavyUpload(tb testing.TB, helpers int) (*Engine, func()) {
	e := newStoppedEngine(tb)
	p, far := addSession(tb, e, heavyAddr)
	discardEdges(e)
	r := &receiver{engine: e}
	team := helpedTeam(tb, e, helpers)
	batch, sealed := udp.NewSegments(), udp.NewSegments()
	for i := range sealed {
		fillBuffer(&sealed[i], far, 0, p.endpoint.Load())
		batch[i].N = sealed[i].N
		batch[i].Size = sealed[i].Size
		batch[i].From = sealed[i].From
	}
	return e, func() {
		for i := range batch {
			copy(batch[i].Buffer, sealed[i].Buffer)
		}
		if whole := p.current.Load().opener.window.whole; whole != nil {
			whole.Reset()
		}
		r.receiveBatch(&team, batch, e.now())
	}
}

func TestSharingDoesNotAllocate(t *testing.T) {
	e, receive := heavyUpload(t, 1)
	if n := testing.AllocsPerRun(20, receive); n != 0 {
		t.Errorf("a shared batch makes %v allocations, want 0", n)
	}
	e.WantCounters(t, "after 21 batches", Counters{"RxPackets": 21 * maxParts * perPart})
}

// BenchmarkHeavyUpload is a full batch of one device between edges that cost one copy. A helper needs an idle core.
func BenchmarkHeavyUpload(b *testing.B) {
	for _, helpers := range []int{0, 1, 3} {
		b.Run(fmt.Sprint("helpers=", helpers), func(b *testing.B) {
			e, receive := heavyUpload(b, helpers)
			b.SetBytes(maxParts * perPart * heavySize)
			for b.Loop() {
				receive()
			}
			s := e.Stats()
			b.ReportMetric(100*float64(s.Helped)/float64(s.RxPackets), "%helped")
			b.ReportMetric(float64(s.LockWaits)/float64(b.N), "lock-waits/op")
		})
	}
}
