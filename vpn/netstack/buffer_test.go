package netstack

import (
	"fmt"
	"log/slog"
	"net/netip"
	"runtime"
	"strings"
	"testing"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/waiter"

	"gatemesh/vpn/packet/packettest"
)

// fakeQueue is a tcpQueue that holds as many bytes as the test says.
type fakeQueue struct{ size, content, host int }

func (q *fakeQueue) resize(size int) bool { q.size = size; return q.content <= size }
func (q *fakeQueue) useful() int          { return maxSendBuffer }
func (q *fakeQueue) resizeHost(size int)  { q.host = size }

// testPool returns a pool that reclaims only when the test calls the returned function.
func testPool(size int) (p *bufferPool, reclaim func()) {
	p = newBufferPool(size, func(netip.Addr) string { return "" })
	return p, manualReclaim(p)
}

// manualReclaim makes p reclaim only when the test calls the returned function.
func manualReclaim(p *bufferPool) func() {
	now := time.Now().Add(time.Hour)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.reclaimed = now
	return func() {
		now = now.Add(reclaimInterval)
		p.reclaim(now)
	}
}

// copyInTurn lets the buffers copy data in turn, often enough for their sizes to settle.
func copyInTurn(buffers ...*tcpBuffer) {
	for range 200 {
		for _, b := range buffers {
			b.endCopy(b.beginCopy())
		}
	}
}

// A single stream gets a large buffer, but a device with many connections cannot take the pool from other devices.
func TestBuffersAreShared(t *testing.T) {
	const (
		size         = 16 << 20
		connsOfFirst = 9 // three other devices follow, with one connection each
	)
	pool, _ := testPool(size)
	var buffers []*tcpBuffer
	for i := range connsOfFirst + 3 {
		device := netip.AddrFrom4([4]byte{100, 64, 0, byte(max(i, connsOfFirst-1))})
		buffers = append(buffers, pool.open(device, sendSizes, new(fakeQueue)))
		copyInTurn(buffers...)
		if got := buffers[0].queue.(*fakeQueue).size; i == 0 && got < 3<<20 {
			t.Errorf("a single stream has a buffer of %d bytes, want at least 3 MiB", got)
		}
	}

	total := 0
	for i, b := range buffers {
		want := 128 << 10
		if i >= connsOfFirst {
			want = 1 << 20
		}
		got := b.queue.(*fakeQueue).size
		if got < want {
			t.Errorf("connection %d has a buffer of %d bytes, want at least %d", i, got, want)
		}
		total += got - sendSizes.base
		b.close()
	}
	if total > size {
		t.Errorf("the pool has lent %d bytes, want at most its size of %d", total, size)
	}
	if n := pool.units.inUse(); n != 0 {
		t.Errorf("after all buffers are closed, %d units are in use, want none", n)
	}
	if n := len(pool.buffers); n != 0 {
		t.Errorf("after all buffers are closed, the pool lists %d, want none", n)
	}
}

func TestStalledBuffersAreBounded(t *testing.T) {
	const size = 4 << 20
	pool, reclaim := testPool(size)
	var queues []*fakeQueue
	total := 0
	for i := range 100 {
		q := new(fakeQueue)
		copyInTurn(pool.open(netip.AddrFrom4([4]byte{100, 64, 0, byte(i)}), sendSizes, q))
		q.content = q.size // the receiver stops reading
		queues = append(queues, q)
		total += q.size - sendSizes.base
		reclaim()
	}
	if total > size {
		t.Errorf("stalled connections hold %d bytes, want at most the pool's %d", total, size)
	}
	if got := queues[0].host; got != 0 {
		t.Errorf("the kernel's buffer of the first connection was set to %d bytes, want it left alone", got)
	}
	if got := queues[99].host; got != minHostBuffer {
		t.Errorf("the kernel's buffer of the last connection was set to %d bytes, want %d", got, minHostBuffer)
	}

	for _, q := range queues {
		q.content = 0
	}
	reclaim()
	if n := pool.units.inUse(); n != 0 {
		t.Errorf("idle connections hold %d units, want none", n)
	}
}

// await polls until the stack's goroutines have made done true.
func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	for end := time.Now().Add(5 * time.Minute); !done(); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("timed out waiting for", what)
		}
	}
}

// bufferOf returns one direction's buffer of the only connection.
func bufferOf(t *testing.T, pool *bufferPool, sizes bufferSizes) (found *tcpBuffer) {
	await(t, "connection", func() bool {
		pool.mu.Lock()
		defer pool.mu.Unlock()
		for b := range pool.buffers {
			if b.sizes == sizes {
				found = b
			}
		}
		return found != nil
	})
	return found
}

// held returns the number of units that b has borrowed from its pool.
func (b *tcpBuffer) held() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.units)
}

// Segments behind a gap keep their buffer, so that they are counted and the gap can still be filled.
func TestReceiveBufferKeepsSegmentsOutOfOrder(t *testing.T) {
	d := connectScripted(t, false, 64)
	reclaim := manualReclaim(d.u.buffers)
	b := bufferOf(t, d.u.buffers, receiveSizes)
	packets, data := d.segments(1, 10_000, 10_000)
	d.write(packets[1:]...)
	reclaim()
	if b.held() == 0 {
		t.Fatal("a buffer in use was returned to the pool")
	}
	d.write(packets[0])
	d.expect(t, data)
	await(t, "the return of the idle buffer", func() bool { reclaim(); return b.held() == 0 })
}

// Data that a device has not acknowledged counts against the limits, even after both sides have closed the connection.
func TestSendBufferOutlivesClose(t *testing.T) {
	d := connectScripted(t, false, 64)
	reclaim := manualReclaim(d.u.buffers)
	b := bufferOf(t, d.u.buffers, sendSizes)
	queue := b.queue.(*sendQueue)

	// Both sides close, but the device acknowledges nothing.
	const size = 30_000
	d.host.Write(make([]byte, size))
	d.host.Close()
	endpoint := queue.device.Endpoint()
	await(t, "the server's FIN", func() bool { return endpoint.EndpointState() == tcp.StateFinWait1 })
	d.next.Flags |= packettest.FIN
	fin, _ := d.segments(0)
	d.write(fin...)
	await(t, "the device's FIN", func() bool { return endpoint.Readiness(waiter.ReadableEvents) != 0 })
	for range 100 { // gives the relay time to end, which it must not do
		runtime.Gosched()
		reclaim()
	}
	if b.held() == 0 {
		t.Error("a buffer with unacknowledged data was returned to the pool")
	}
	if got := d.u.Stats().Open; got != 1 {
		t.Errorf("with unacknowledged data, %d connections are open, want 1", got)
	}

	// A reset frees the buffer.
	endpoint.Abort()
	await(t, "the end of the connection", func() bool { return d.u.Stats().Open == 0 })
	if n := d.u.buffers.units.inUse(); n != 0 {
		t.Errorf("after the reset, %d units are in use, want none", n)
	}
}

func TestUserspaceFitsMemory(t *testing.T) {
	u, err := New(Config{Memory: 192 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	if u.conns.all > 1024 {
		t.Errorf("192 MiB allow %d connections, want at most 1024", u.conns.all)
	}
	if pool := u.buffers.units.all * bufferUnit; pool != 24<<20 {
		t.Errorf("192 MiB allow a pool of %d bytes, want 24 MiB", pool)
	}
}

// A device cannot take all of the few connections that a small memory limit allows, and the log tells why it is refused.
func TestUserspaceWarnsOfLimit(t *testing.T) {
	var log strings.Builder
	u, err := New(Config{Memory: 256 * connMemory, Log: slog.New(slog.NewTextHandler(&log, nil))})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	limit := u.conns.all // lower than 256 if the process may open few files
	if limit > 256 {
		t.Errorf("the limit is %d connections, want at most 256", limit)
	}
	reserve := func(device netip.Addr) bool {
		release := u.reserve(device)
		if release != nil {
			u.wg.Done()
		}
		return release != nil
	}
	for range limit {
		reserve(device4)
	}
	if open := u.Stats().Open; open == 0 || open > limit/2 {
		t.Errorf("one device has %d connections, want 1 to %d", open, limit/2)
	}
	if !reserve(device4.Next()) {
		t.Error("the first connection of another device was refused")
	}
	if got := log.String(); strings.Count(got, "level=WARN") != 1 || !strings.Contains(got, fmt.Sprintf("limit=%d ", limit)) {
		t.Errorf("the log is %q, want one warning with limit=%d", got, limit)
	}
}

// Config.Branch may read the store, which would cost a stream a tenth of its CPU time.
func TestBufferLooksUpItsBranchOnce(t *testing.T) {
	lookups := 0
	p := newBufferPool(16<<20, func(netip.Addr) string {
		lookups++
		return "shop"
	})
	b := p.open(netip.MustParseAddr("10.0.0.1"), sendSizes, new(fakeQueue))
	defer b.close()
	copyInTurn(b)
	if lookups != 1 {
		t.Errorf("the branch was looked up %d times, want 1", lookups)
	}
	if got := p.units.byBranch["shop"]; got == 0 || got != len(b.units) {
		t.Errorf("the branch holds %d units, want all %d of the buffer, and some", got, len(b.units))
	}
}
