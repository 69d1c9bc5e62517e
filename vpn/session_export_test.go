package vpn

import (
	"bytes"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/conn"
)

// successorOf returns an engine that knows the devices, and is not running.
func successorOf(tb testing.TB, devices *[]Device) *Engine {
	tb.Helper()
	e := newStoppedEngine(tb)
	e.cfg.Lookup = func(k Key) (Device, bool) {
		for _, d := range *devices {
			if d.Key == k {
				return d, true
			}
		}
		return Device{}, false
	}
	return e
}

// exporter is a gateway with one confirmed session, and its successor. far is the device's end.
func exporter(tb testing.TB) (a, b *Engine, p *peer, far *keypair) {
	tb.Helper()
	devices := new([]Device)
	a, b = successorOf(tb, devices), successorOf(tb, devices)
	p, far = addSession(tb, a, netip.MustParseAddr("10.0.0.9"))
	*devices = append(*devices, Device{Key: p.Key, Addresses: p.addresses})
	return a, b, p, far
}

func mustExport(tb testing.TB, a, b *Engine, k Key) []byte {
	tb.Helper()
	m, err := a.Export(k, b.Incarnation(), false)
	if err != nil {
		tb.Fatal(err)
	}
	return m
}

// receiveOne opens one message, as from the socket, and reports whether it was accepted.
func (e *Engine) receiveOne(m []byte, from netip.AddrPort) bool {
	before := e.Stats().RxPackets
	m = bytes.Clone(m)
	r := &receiver{engine: e}
	r.transport(m, &vpntest.Endpoint{AddrPort: from}, e.now())
	r.flush(e.now())
	return e.Stats().RxPackets != before
}

// wantImports checks of how many devices the engine holds exported keys.
func (e *Engine) wantImports(tb testing.TB, when string, want int) {
	tb.Helper()
	if got := len(e.ImportedDevices()); got != want {
		tb.Errorf("%s: ImportedDevices returns %d devices, want %d", when, got, want)
	}
}

// wantErased checks that both keys of an imported keypair are overwritten.
func wantErased(tb testing.TB, when string, h *importedSession, pair int) {
	tb.Helper()
	if h.pairs[pair].send != (Key{}) {
		tb.Errorf("%s: the sending key of keypair %d is not erased", when, pair)
	}
	if h.pairs[pair].receive != (Key{}) {
		tb.Errorf("%s: the receiving key of keypair %d is not erased", when, pair)
	}
}

var deviceAddr = netip.MustParseAddrPort("203.0.113.1:9")

// At each depth, the subranges follow the range's own counters without a gap or an overlap, and stay inside the range.
func TestCounterRanges(t *testing.T) {
	var check func(r CounterRange, path string)
	check = func(r CounterRange, path string) {
		if r.depth > 0 && !r.valid() {
			t.Errorf("%s: %x is not valid", path, r)
		}
		above := r.End()
		if above-r.first < maxStartOffset+2*counterMargin {
			t.Errorf("%s: the range leaves only %d counters for sending", path, above-r.first)
		}
		want := maxSubranges
		if r.depth == maxRangeDepth {
			want = 0
		}
		for n := 1; ; n++ {
			piece, ok := r.Subrange(n)
			if !ok {
				if n-1 != want {
					t.Errorf("%s: %d subranges, want %d", path, n-1, want)
				}
				return
			}
			if piece.first != above {
				t.Fatalf("%s: Subrange(%d) begins at %x, want %x", path, n, piece.first, above)
			}
			if want := r.size() >> subrangeBits; piece.size() != want {
				t.Fatalf("%s: Subrange(%d) has the size %x, want %x", path, n, piece.size(), want)
			}
			above = piece.first + piece.size()
			if piece.End() > above {
				t.Fatalf("%s: Subrange(%d) sends up to %x, beyond its end %x", path, n, piece.End(), above)
			}
			if above > r.first+r.size() {
				t.Fatalf("%s: Subrange(%d) ends at %x, beyond the range", path, n, above)
			}
			if n == 1 || n == 17 || n == maxSubranges {
				check(piece, fmt.Sprint(path, ".", n))
			}
		}
	}
	check(CounterRange{}, "all counters")
	for _, n := range []int{-1, 0, 32} {
		if _, ok := (CounterRange{}).Subrange(n); ok {
			t.Errorf("Subrange(%d) exists, want only 1 to %d", n, maxSubranges)
		}
	}
	for _, r := range []CounterRange{{}, {first: 1 << 55}, {0, 1}, {1, 1}, {1<<55 + 1, 1}, {1 << 60, 1}, {1 << 63, 4}, {1 << 40, 5}, {1 << 39, 4}, {1 << 40, 255}} {
		if r.valid() {
			t.Errorf("%x.valid() = true, want false", r)
		}
	}
}

func TestEachExportHasItsOwnCounters(t *testing.T) {
	a, b, p, _ := exporter(t)
	free := p.current.Load().sealer.counters.End()
	for i := range maxSubranges {
		s, err := decode(mustExport(t, a, b, p.Key))
		if err != nil {
			t.Fatal(err)
		}
		given := s.pairs[0].counters
		if given.first < free {
			t.Fatalf("export %d has counters of an earlier export or of the serving gateway: from %x, want from %x", i, given.first, free)
		}
		free = given.first + given.size()
	}
}

func TestImportRefusals(t *testing.T) {
	a, b, p, _ := exporter(t)
	good := mustExport(t, a, b, p.Key)
	change := func(at int, with ...byte) []byte {
		m := slices.Clone(good)
		copy(m[at:], with)
		return m
	}
	enrolled := b.cfg.Lookup
	for name, c := range map[string]struct {
		export []byte
		want   error
	}{
		"nothing":           {nil, errMalformed},
		"truncated":         {good[:len(good)-1], errMalformed},
		"header only":       {good[:exportHeaderSize], errMalformed},
		"trailing byte":     {append(slices.Clone(good), 0), errMalformed},
		"version":           {change(0, 2), errMalformed},
		"no keypair":        {change(1, 0), errMalformed},
		"three keypairs":    {change(1, 3), errMalformed},
		"missing keypair":   {change(1, 2), errMalformed},
		"twice one keypair": {append(change(1, 2), good[exportHeaderSize:]...), errMalformed},
		"incarnation":       {change(2, ^good[2]), errIncarnation},
		"no device":         {change(26, make([]byte, 32)...), errMalformed},
		"foreign device":    {change(26, 1, 2, 3), errNotEnrolled},
		"address family":    {change(82, 5), errMalformed},
		"no address":        {change(82, 0), errMalformed},
		"long IPv4 address": {change(98, 1), errMalformed},
		"no port":           {change(99, 0, 0), errMalformed},
		"IPv4 as IPv6":      {change(82, append(append([]byte{6}, make([]byte, 10)...), 255, 255, 1, 2, 3, 4)...), errMalformed},
		"too old":           {change(exportHeaderSize+72, 0x20, 0xbf, 0x02, 0), errTooOld}, // 180,000 ms
		"much too old":      {change(exportHeaderSize+72, 255, 255, 255, 255), errTooOld},
		"role":              {change(exportHeaderSize+76, 2), errMalformed},
		"a fresh key":       {change(exportHeaderSize+77, make([]byte, 9)...), errMalformed},
		"depth":             {change(exportHeaderSize+77, 5), errMalformed},
		"unaligned":         {change(exportHeaderSize+78, 1), errMalformed},
		"beyond the end":    {change(exportHeaderSize+78, 0, 0, 0, 0, 0, 0, 0, 0x10), errMalformed},
		"floor":             {change(exportHeaderSize+86, bytes.Repeat([]byte{255}, 8)...), errMalformed},
	} {
		if _, err := b.Import(c.export); !errors.Is(err, c.want) {
			t.Errorf("%s: Import = %v, want %v", name, err, c.want)
		}
	}
	b.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }
	if _, err := b.Import(good); !errors.Is(err, errNotEnrolled) {
		t.Errorf("disabled device: Import = %v, want %v", err, errNotEnrolled)
	}
	b.cfg.Lookup = enrolled
	b.wantImports(t, "after the refusals", 0)
	if n := b.imports.records.Len(); n != 0 {
		t.Fatalf("the refused exports have left %d records", n)
	}

	k, err := b.Import(good)
	if err != nil {
		t.Fatal(err)
	}
	if k != p.Key {
		t.Errorf("Import = %x, want the device %x", k, p.Key)
	}
	if _, err := b.Import(change(18, 255)); !errors.Is(err, errOverlap) {
		t.Errorf("a later export with the same counters: Import = %v, want %v", err, errOverlap)
	}
	if _, err := b.Import(good); !errors.Is(err, errReplaced) {
		t.Errorf("the same export again: Import = %v, want %v", err, errReplaced)
	}
	b.Refresh()
	b.wantImports(t, "after Refresh", 1)

	b.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }
	h := b.imports.byDevice.Get(p.Key)
	b.Refresh()
	b.wantImports(t, "after the device was disabled", 0)
	wantErased(t, "after the device was disabled", h, 0)
	if err := b.TakeOver(p.Key, Route{}); !errors.Is(err, ErrNoSession) {
		t.Errorf("TakeOver of a disabled device = %v, want %v", err, ErrNoSession)
	}
}

func TestNoSessionToExport(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	if _, err := e.Export(Key{1}, 1, true); !errors.Is(err, ErrNoSession) {
		t.Errorf("unknown device: Export = %v, want %v", err, ErrNoSession)
	}
	current := p.current.Swap(nil)
	p.next = current
	current.confirmed.Store(false)
	if _, err := e.Export(p.Key, 1, true); !errors.Is(err, ErrNoSession) {
		t.Errorf("unconfirmed keys: Export = %v, want %v", err, ErrNoSession)
	}
	if p.paused.Load() {
		t.Error("the refused final export has paused the session")
	}
	p.next = nil
	p.current.Store(current)
	current.confirmed.Store(true)
	if _, err := e.Export(p.Key, 1, false); err != nil {
		t.Error(err)
	}
	current.created = e.now() - RejectAfterTime
	if _, err := e.Export(p.Key, 1, false); !errors.Is(err, ErrNoSession) {
		t.Errorf("expired keys: Export = %v, want %v", err, ErrNoSession)
	}
}

// TestExportIsWhole exports two keypairs and checks that the successor has all of their state.
func TestExportIsWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, p, _ := exporter(t)
		p.received = stamp(time.Now())
		p.sent = stamp(time.Now().Add(time.Second))
		old := p.current.Load()
		local, _ := a.indices.reserve()
		time.Sleep(10*time.Second + time.Microsecond)
		kp := newKeypair(p, a.identities.current(), &noise.Keys{Send: Key{1}, Receive: Key{2}, Local: local, Remote: 77}, a.now(), true)
		p.mu.Lock()
		p.install(kp)
		a.indices.put(kp)
		p.mu.Unlock()
		time.Sleep(5 * time.Second)
		s, err := decode(mustExport(t, a, b, p.Key))
		if err != nil {
			t.Fatal(err)
		}
		firstSubrange := CounterRange{first: 1 << 55, depth: 1}
		current := s.pairs[0]
		previous := s.pairs[1]
		WantFields(t, "the export", []Field{
			{"number of keypairs", s.n, 2},
			{"received timestamp", s.received, p.received},
			{"sent timestamp", s.sent, p.sent},
			{"address", s.address, deviceAddr},
			{"incarnation", s.from, a.Incarnation()},
			{"current sending key", current.send, Key{1}},
			{"current receiving key", current.receive, Key{2}},
			{"current local index", current.local, local},
			{"current remote index", current.remote, uint32(77)},
			{"current role of initiator", current.initiator, true},
			{"current age", current.age, 5 * time.Second},
			{"current counters", current.counters, firstSubrange},
			{"previous local index", previous.local, old.local},
			{"previous remote index", previous.remote, uint32(7)},
			{"previous role of initiator", previous.initiator, false},
			{"previous age, rounded up", previous.age, 15*time.Second + time.Millisecond},
			{"previous counters", previous.counters, firstSubrange},
		})

		if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		moved := netip.MustParseAddrPort("[2001:db8::1]:5")
		if err := b.TakeOver(p.Key, Route{Addr: moved}); err != nil {
			t.Fatal(err)
		}
		q := b.peer(p.Key)
		WantFields(t, "the successor's session", []Field{
			{"received timestamp", q.received, p.received},
			{"sent timestamp", q.sent, p.sent},
			{"endpoint", q.endpoint.Load().addr, moved},
		})
		const secondSubrange uint64 = 2 << 55 // of the second export
		for name, c := range map[string]struct{ got, original *keypair }{
			"the current keypair":  {q.current.Load(), p.current.Load()},
			"the previous keypair": {q.previous, p.previous},
		} {
			WantFields(t, name, []Field{
				{"local index", c.got.local, c.original.local},
				{"remote index", c.got.sealer.remote, c.original.sealer.remote},
				{"role of initiator", c.got.initiator, c.original.initiator},
				{"receiving key", c.got.opener.key, c.original.opener.key},
				{"counter limit", c.got.sealer.limit.Load(), secondSubrange + 1<<50},
			})
			if age, want := b.now()-c.got.created, a.now()-c.original.created; age < want {
				t.Errorf("%s is %v old, want at least %v", name, age, want)
			}
			if next := c.got.sealer.next.Load(); next < secondSubrange || next > secondSubrange+maxStartOffset {
				t.Errorf("%s sends from the counter %x, want at most %x above %x", name, next, maxStartOffset, secondSubrange)
			}
		}
		if age := time.Since(b.Sessions()[0].Handshake); age != 6*time.Second {
			t.Errorf("the session's handshake is %v old, want 6s", age)
		}
	})
}

func TestImportedKeysExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, p, _ := exporter(t)
		go b.Run(t.Context())
		defer b.Close()
		// A record of the used counters outlives the keys.
		wantRecords := func(when string, e *Engine, want int) {
			t.Helper()
			e.imports.mu.Lock()
			defer e.imports.mu.Unlock()
			if got := e.imports.records.Len(); got != want {
				t.Errorf("%s: %d records of counters, want %d", when, got, want)
			}
		}
		time.Sleep(100 * time.Second)
		if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
			t.Fatal(err)
		}
		b.imports.mu.Lock()
		h := b.imports.byDevice.Get(p.Key)
		b.imports.mu.Unlock()
		time.Sleep(80*time.Second - time.Millisecond)
		b.wantImports(t, "just before the keys expire", 1)
		time.Sleep(2 * time.Millisecond)
		synctest.Wait()
		b.wantImports(t, "after the keys have expired", 0)
		wantErased(t, "after the keys have expired", h, 0)
		wantRecords("at the exporter, after the keys have expired", a, 1)
		wantRecords("at the successor, after the keys have expired", b, 1)
		time.Sleep(20 * time.Second)
		synctest.Wait()
		a.imports.expire(a.now())
		wantRecords("at the exporter, 20 s later", a, 0)
		wantRecords("at the successor, 20 s later", b, 0)
		if err := b.TakeOver(p.Key, Route{}); !errors.Is(err, ErrNoSession) {
			t.Errorf("TakeOver with expired keys = %v, want %v", err, ErrNoSession)
		}
	})
}

func TestCloseErasesImports(t *testing.T) {
	a, b, p, _ := exporter(t)
	if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
		t.Fatal(err)
	}
	h := b.imports.byDevice.Get(p.Key)
	b.Close()
	b.wantImports(t, "after Close", 0)
	wantErased(t, "after Close", h, 0)
	if _, err := b.Import(mustExport(t, a, b, p.Key)); err == nil {
		t.Error("Import after Close = nil, want an error")
	}
}

func TestImportsAreBounded(t *testing.T) {
	v := newImportedSessions()
	for i := range maxImportedSessions + 2 {
		h := &importedSession{identity: new(clusterIdentity), exportedSession: exportedSession{n: 1}, deadline: deadline{at: time.Duration(i)}}
		h.device = Key{byte(i), byte(i >> 8), byte(i >> 16)}
		h.pairs[0].id = keyID(h.device[:])
		h.pairs[0].counters = CounterRange{1 << 55, 1}
		if _, err := v.put(h); (err == nil) != (i < maxImportedSessions) {
			t.Fatalf("put(session %d) = %v, want room for exactly %d", i, err, maxImportedSessions)
		}
	}
	h := &importedSession{identity: new(clusterIdentity), exportedSession: exportedSession{n: 1, number: 1}, deadline: deadline{at: 5}} // a newer one of the same device
	h.pairs[0].counters = CounterRange{1 << 55, 1}
	h.pairs[0].id[15] = 1
	if _, err := v.put(h); err != nil {
		t.Errorf("put(a newer export of a known device): %v", err)
	}
	if n := v.byDevice.Len(); n != maxImportedSessions {
		t.Errorf("%d sessions are stored, want %d", n, maxImportedSessions)
	}
}

// TestCollidingIndices has two keypairs with one receiver index, and more in the same slot.
func TestCollidingIndices(t *testing.T) {
	e := newStoppedEngine(t)
	var fars []*keypair
	var mine []*keypair
	for i := range 5 {
		p, far := addSession(t, e, netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		kp := p.current.Load()
		e.indices.remove(kp)
		e.indices.release(kp.local)
		kp.foreignIndex = true
		kp.local = 0x12345678
		if i == 4 {
			kp.local ^= 1 << 31 // only the slot is the same
		}
		far.sealer.remote = kp.local
		e.indices.put(kp)
		fars = append(fars, far)
		mine = append(mine, kp)
	}
	packet := make([]byte, 64)
	message := func(i int) []byte {
		copy(packet, vpntest.Packet(netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}), netip.MustParseAddr("10.9.9.9"), 17, make([]byte, 12)))
		return sealed(t, fars[i], string(packet[:32]))
	}
	var replays [][]byte
	for round := range 3 {
		for i := range fars {
			m := message(i)
			replays = append(replays, bytes.Clone(m))
			if !e.receiveOne(m, deviceAddr) {
				t.Errorf("round %d: the message of device %d was not accepted", round, i)
			}
			if got := mine[i].opener.top; got != uint64(round+1) {
				t.Errorf("round %d: the keypair of device %d has counted %d messages, want %d", round, i, got, round+1)
			}
		}
	}
	for i, m := range replays {
		if e.receiveOne(m, deviceAddr) {
			t.Errorf("message %d was accepted twice", i)
		}
	}
	e.WantCounters(t, "after the replays", Counters{"Replayed": 15, "Forged": 0, "BadSource": 0, "BadPacket": 0})
	m := message(1)
	m[20] ^= 1
	if e.receiveOne(m, deviceAddr) {
		t.Error("a damaged message was accepted")
	}
	e.WantCounters(t, "after a damaged message", Counters{"Forged": 1})
	removals := []int{1, 3, 0, 4, 2} // in the middle, at the end and the beginning of the chain
	for n, i := range removals {
		e.indices.remove(mine[i])
		for j := range fars {
			gone := slices.Contains(removals[:n+1], j)
			if got := e.receiveOne(message(j), deviceAddr); got == gone {
				t.Errorf("without the keypairs %v, a message of device %d is accepted: %v, want %v", removals[:n+1], j, got, !gone)
			}
		}
	}
}

// The minimum counters tell a successor which messages the exporter has received, so that the successor refuses their replays.
func TestMinCounters(t *testing.T) {
	a, b, p, far := exporter(t)
	accept := func(e *Engine, m []byte) bool { return e.receiveOne(m, deviceAddr) }
	var recorded [][]byte
	next := func() []byte {
		m := sealed(t, far, "")
		recorded = append(recorded, bytes.Clone(m))
		return m
	}
	for range 5 {
		accept(a, next())
	}
	sendMinCounters := func(when string, want int) {
		t.Helper()
		n := 0
		a.MinCounters(b.Incarnation(), 100, func(chunk []byte) {
			n += len(chunk) / minCounterSize
			if err := b.RaiseMinCounters(chunk); err != nil {
				t.Fatal(err)
			}
		})
		if n != want {
			t.Errorf("%s: MinCounters returns %d counters, want %d", when, n, want)
		}
	}
	sendMinCounters("before an export", 0)
	mustImport(t, b, mustExport(t, a, b, p.Key))
	sendMinCounters("right after the export", 0)
	for range 3 {
		accept(a, next())
	}
	late := next() // counter 8: on its way while the minimum counter is sent
	accept(a, next())
	a.MinCounters(b.Incarnation()+1, 100, func([]byte) { t.Error("MinCounters returns counters for a gateway without the export") })
	sendMinCounters("after more messages", 1)
	sendMinCounters("without a new message", 0)

	if err := b.TakeOver(p.Key, Route{}); err != nil {
		t.Fatal(err)
	}
	for i, m := range recorded {
		if accept(b, bytes.Clone(m)) {
			t.Errorf("counter %d was accepted again", i)
		}
	}
	if accept(b, late) {
		t.Error("a counter below the minimum was accepted")
	}
	b.WantCounters(t, "after the replays", Counters{"Replayed": 11, "Forged": 0})
	first := next()
	if !accept(b, first) {
		t.Error("the minimum counter was not accepted")
	}
	if accept(b, first) {
		t.Error("the minimum counter was accepted twice")
	}

	// The exporter's last minimum, 20, arrives after the takeover. An older minimum does not lower it.
	chunk := append(bytes.Clone(b.peer(p.Key).current.Load().lastExport.Load().id[:]), 20, 0, 0, 0, 0, 0, 0, 0)
	if err := b.RaiseMinCounters(chunk); err != nil {
		t.Fatal(err)
	}
	chunk[16] = 3
	b.RaiseMinCounters(chunk)
	far.sealer.next.Store(18)
	for counter := uint64(18); counter < 25; counter++ {
		if got := accept(b, next()); got != (counter >= 20) {
			t.Errorf("with the minimum 20, counter %d is accepted: %v", counter, got)
		}
	}

	// The minimum 30 arrives while the successor has no keys, and applies when the keys come back.
	b.Drop(p.Key)
	if err := b.RaiseMinCounters(append(chunk[:16:16], 30, 0, 0, 0, 0, 0, 0, 0)); err != nil {
		t.Fatal(err)
	}
	if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
		t.Fatal(err)
	}
	if err := b.TakeOver(p.Key, Route{}); err != nil {
		t.Fatal(err)
	}
	far.sealer.next.Store(29)
	if accept(b, next()) {
		t.Error("with the minimum 30, counter 29 was accepted")
	}
	if !accept(b, next()) {
		t.Error("with the minimum 30, counter 30 was not accepted")
	}

	for _, bad := range [][]byte{chunk[:23], append(chunk, 0), append(chunk[:16:16], bytes.Repeat([]byte{255}, 8)...)} {
		if err := b.RaiseMinCounters(bad); err == nil {
			t.Errorf("RaiseMinCounters(%x) = nil, want an error", bad)
		}
	}
	if err := b.RaiseMinCounters(make([]byte, 24)); err != nil {
		t.Errorf("RaiseMinCounters for an unknown key: %v", err)
	}
}

// captureBind keeps what is sent.
type captureBind struct {
	conn.Bind
	sent *[]sentMessage
}

type sentMessage struct {
	to       netip.AddrPort
	receiver uint32
	kind     uint32
}

// wantSent checks the messages that a captureBind has recorded, and forgets them.
func wantSent(t *testing.T, when string, sent *[]sentMessage, want ...sentMessage) {
	t.Helper()
	if !slices.Equal(*sent, want) {
		t.Errorf("%s: the gateway sent %+v, want %+v", when, *sent, want)
	}
	*sent = nil
}

// transportTo describes a transport message under the keys that the device knows by the index receiver.
func transportTo(to netip.AddrPort, receiver uint32) sentMessage {
	return sentMessage{to: to, receiver: receiver, kind: typeTransport}
}

func (b captureBind) Send(messages [][]byte, to conn.Endpoint) error {
	for _, m := range messages {
		s := sentMessage{to: addrPort(to), kind: messageType(m)}
		if s.kind == typeTransport {
			s.receiver = le.Uint32(m[4:])
		}
		*b.sent = append(*b.sent, s)
	}
	return nil
}

// takenOver is a session at its successor, b, that was exported with two keypairs. The device knows the previous keypair
// by index 7, and the current keypair by index 8.
func takenOver(t *testing.T) (b *Engine, p *peer, far *keypair, sent *[]sentMessage) {
	t.Helper()
	a, b, pa, _ := exporter(t)
	local, _ := a.indices.reserve()
	x, _ := vpntest.NewKey()
	y, _ := vpntest.NewKey()
	far = newKeypair(nil, nil, &noise.Keys{Send: y, Receive: x, Local: 8, Remote: local}, a.now(), true)
	kp := newKeypair(pa, a.identities.current(), &noise.Keys{Send: x, Receive: y, Local: local, Remote: 8}, a.now(), true)
	pa.mu.Lock()
	pa.install(kp)
	a.indices.put(kp)
	pa.mu.Unlock()
	if _, err := b.Import(mustExport(t, a, b, pa.Key)); err != nil {
		t.Fatal(err)
	}
	sent = new([]sentMessage)
	b.cfg.Bind = captureBind{b.cfg.Bind, sent}
	if err := b.TakeOver(pa.Key, Route{}); err != nil {
		t.Fatal(err)
	}
	return b, b.peer(pa.Key), far, sent
}

func TestTakeoverIsAnnouncedUnderBothKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, p, far, sent := takenOver(t)
		previous := transportTo(deviceAddr, 7)
		current := transportTo(deviceAddr, 8)
		wantSent(t, "after TakeOver", sent, previous, current)
		b.Keepalive(p.Key)
		wantSent(t, "after Keepalive", sent, previous, current)
		b.receiveOne(sealed(t, far, ""), deviceAddr)
		b.Keepalive(p.Key)
		wantSent(t, "after the device has followed", sent, current)
	})
}

func TestSendDeadlineDelaysTheAnnouncement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		devices := new([]Device)
		a, b := successorOf(t, devices), successorOf(t, devices)
		pa, _ := addSession(t, a, netip.MustParseAddr("10.0.0.9"))
		*devices = append(*devices, Device{Key: pa.Key})
		if _, err := b.Import(mustExport(t, a, b, pa.Key)); err != nil {
			t.Fatal(err)
		}
		sent := new([]sentMessage)
		b.cfg.Bind = captureBind{b.cfg.Bind, sent}
		b.SetSendDeadline(time.Time{})
		if err := b.TakeOver(pa.Key, Route{}); err != nil {
			t.Fatal(err)
		}
		wantSent(t, "while fenced", sent)
		b.SetSendDeadline(time.Now().Add(time.Hour))
		time.Sleep(fenceRetry)
		q, _ := b.schedule.pop(b.now())
		if q == nil {
			t.Fatalf("no timer is due after %v", fenceRetry)
		}
		b.fireTimers(q, b.now())
		wantSent(t, "after the fence was lifted", sent, transportTo(deviceAddr, 7))
	})
}

// TestLastKeepaliveUnderOldKeys has a device that was taken over make new keys: before the first message under them
// comes one under the old ones.
func TestLastKeepaliveUnderOldKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, p, _, sent := takenOver(t)
		*sent = nil
		local, _ := b.indices.reserve()
		x, _ := vpntest.NewKey()
		y, _ := vpntest.NewKey()
		far := newKeypair(nil, nil, &noise.Keys{Send: y, Receive: x, Local: 9, Remote: local}, b.now(), true)
		kp := newKeypair(p, b.identities.current(), &noise.Keys{Send: x, Receive: y, Local: local, Remote: 9}, b.now(), false)
		p.mu.Lock()
		p.install(kp)
		b.indices.put(kp)
		p.staged = append(p.staged, make([]byte, headerSize+20, headerSize+64))
		b.staged.Add(1)
		p.mu.Unlock()
		elsewhere := netip.MustParseAddrPort("203.0.113.77:7")
		b.receiveOne(sealed(t, far, ""), elsewhere)
		wantSent(t, "after the device has confirmed new keys", sent, transportTo(elsewhere, 8), transportTo(elsewhere, 9))
		if p.timers.renew.Load() != 0 {
			t.Error("new keys are still asked for")
		}
	})
}

// TestReplayDivertsNothing has what the device sent to its old serving gateway replayed at the successor from
// elsewhere.
func TestReplayDivertsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, p, far, sent := takenOver(t)
		*sent = nil
		attacker := netip.MustParseAddrPort("198.51.100.66:666")
		m := sealed(t, far, "") // the successor does not know the last minimum counter
		if !b.receiveOne(m, attacker) {
			t.Error("the first replay was not accepted")
		}
		if b.receiveOne(m, attacker) {
			t.Error("the second replay was accepted")
		}
		if got := p.endpoint.Load().addr; got != deviceAddr {
			t.Errorf("the endpoint is %v, want still %v", got, deviceAddr)
		}
		if p.candidate == nil || p.candidate.addr != attacker {
			t.Errorf("the candidate endpoint is %v, want %v", p.candidate, attacker)
		}
		if confirmations(b) != 0 {
			t.Error("the replay has confirmed the takeover")
		}
		b.Keepalive(p.Key)
		wantSent(t, "after Keepalive", sent, transportTo(deviceAddr, 7), transportTo(deviceAddr, 8))

		// The requested handshake goes to the candidate and to the known address, and so does its retransmission.
		for range 2 {
			q, ok := b.initiations.take()
			if !ok {
				t.Fatal("no handshake was asked for")
			}
			b.initiate(q)
			time.Sleep(RekeyTimeout + rekeyTimeoutJitter)
			for q, _ := b.schedule.pop(b.now()); q != nil; q, _ = b.schedule.pop(b.now()) {
				b.fireTimers(q, b.now())
			}
		}
		var to []netip.AddrPort
		for _, s := range *sent {
			if s.kind == typeInitiation {
				to = append(to, s.to)
			}
		}
		if want := []netip.AddrPort{attacker, deviceAddr, attacker, deviceAddr}; !slices.Equal(to, want) {
			t.Errorf("initiations went to %v, want %v", to, want)
		}
	})
}

// TestRenewalsArePaced takes many sessions over at once.
func TestRenewalsArePaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		devices := new([]Device)
		a, b := successorOf(t, devices), successorOf(t, devices)
		b.cfg.Bind = discardBind{b.cfg.Bind}
		n := testenv.Size(2500, 5000) // without pacing, more than 2000 sessions exceed the limit below
		for i := range n {
			p, _ := addSession(t, a, netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}))
			d := Device{Key: p.Key}
			b.cfg.Lookup = func(Key) (Device, bool) { return d, true }
			if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
				t.Fatal(err)
			}
			if err := b.TakeOver(p.Key, Route{}); err != nil {
				t.Fatal(err)
			}
		}
		begin := b.now()
		var asked, most int // requested handshakes: in all, and at most in one step
		for range 200 {
			time.Sleep(100 * time.Millisecond)
			for q, _ := b.schedule.pop(b.now()); q != nil; q, _ = b.schedule.pop(b.now()) {
				b.fireTimers(q, b.now())
			}
			now := len(b.initiations.queue)
			if now > 0 && b.now()-begin < MinRenewal {
				t.Fatalf("renewals begin after %v, want at least %v", b.now()-begin, MinRenewal)
			}
			most = max(most, now-asked)
			asked = now
		}
		if asked != n {
			t.Errorf("%d of %d renewed", asked, n)
		}
		if most > 2*renewalRate/10 {
			t.Errorf("%d renewals in 100 ms, want at most %d", most, 2*renewalRate/10)
		}
	})
}

func FuzzImport(f *testing.F) {
	a, b, p, _ := exporter(f)
	f.Add(mustExport(f, a, b, p.Key))
	two := mustExport(f, a, b, p.Key)
	two[1] = 2
	f.Add(append(two, two[exportHeaderSize:]...))
	f.Add([]byte{exportVersion})
	f.Fuzz(func(t *testing.T, m []byte) {
		s, err := decode(m)
		if err != nil {
			return
		}
		again := s.encode()
		if !bytes.Equal(m, again) {
			t.Errorf("encode(decode(%x)) = %x, want the same", m, again)
		}
		b.imports = newImportedSessions()
		if k, err := b.Import(m); err == nil {
			b.TakeOver(k, Route{})
			b.Drop(k)
		}
	})
}

func FuzzRaiseMinCounters(f *testing.F) {
	a, b, p, _ := exporter(f)
	b.Import(mustExport(f, a, b, p.Key))
	f.Add(make([]byte, 24))
	f.Fuzz(func(t *testing.T, m []byte) {
		if err := b.RaiseMinCounters(m); err == nil && len(m)%minCounterSize != 0 {
			t.Errorf("RaiseMinCounters accepts %d bytes, want only multiples of %d", len(m), minCounterSize)
		}
	})
}

// manySessions returns an engine a with n sessions, its successor, and the keys of the devices.
func manySessions(b *testing.B, n int) (a, successor *Engine, keys []Key) {
	devices := make(map[Key]Device)
	lookup := func(k Key) (Device, bool) { d, ok := devices[k]; return d, ok }
	a, successor = newStoppedEngine(b), newStoppedEngine(b)
	successor.cfg.Lookup = lookup
	successor.cfg.Bind = discardBind{successor.cfg.Bind}
	for i := range n {
		p, _ := addSession(b, a, netip.AddrFrom4([4]byte{10, byte(i >> 16), byte(i >> 8), byte(i)}))
		devices[p.Key] = Device{Key: p.Key, Addresses: p.addresses}
		keys = append(keys, p.Key)
	}
	return a, successor, keys
}

func BenchmarkExport(b *testing.B) {
	a, successor, keys := manySessions(b, 1000)
	b.ReportAllocs()
	for i := 0; b.Loop(); i++ {
		kp := a.peer(keys[i%1000]).current.Load()
		kp.sealer.subrangesGiven = 0
		if _, err := a.Export(keys[i%1000], successor.Incarnation(), false); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkImport(b *testing.B) {
	a, successor, keys := manySessions(b, 1000)
	exports := make([][]byte, 1000)
	for i, k := range keys {
		exports[i] = mustExport(b, a, successor, k)
	}
	b.ReportAllocs()
	for i := 0; b.Loop(); i++ {
		if i%1000 == 0 {
			b.StopTimer()
			successor.imports = newImportedSessions()
			b.StartTimer()
		}
		if _, err := successor.Import(exports[i%1000]); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkTakeOver takes over 10,000 sessions and announces each with one message.
func BenchmarkTakeOver(b *testing.B) {
	const n = 10000
	a, successor, keys := manySessions(b, n)
	b.ReportAllocs()
	for b.Loop() {
		b.StopTimer()
		for _, k := range keys {
			successor.Drop(k)
			a.peer(k).current.Load().sealer.subrangesGiven = 0
		}
		successor.imports = newImportedSessions()
		for _, k := range keys {
			if _, err := successor.Import(mustExport(b, a, successor, k)); err != nil {
				b.Fatal(err)
			}
		}
		b.StartTimer()
		for _, k := range keys {
			if err := successor.TakeOver(k, Route{}); err != nil {
				b.Fatal(err)
			}
		}
	}
	b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(b.N)/n, "µs/session")
}
