package vpn

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/vpn/udp"
)

// fleetDownload is a transmitter with an outbox, and three devices. It is its own udp.BatchBind.
type fleetDownload struct {
	transmitter
	far     []*keypair
	most    int   // datagrams that SendBatch takes
	got     []int // numbers of the packets that the devices have opened
	calls   int
	onBatch func()
}

func newFleetDownload(t *testing.T, most int) *fleetDownload {
	d := &fleetDownload{transmitter: transmitter{engine: idle(t)}, most: most, onBatch: func() {}}
	for i := range 3 {
		_, far := live(t, d.engine, fleetAddr(i))
		d.far = append(d.far, far)
	}
	d.outbox.bind, d.engine.batch = d, udp.MaxDatagrams
	d.engine.cfg.Bind = sendFuncBind{discardBind{d.engine.cfg.Bind}, func(messages [][]byte) {
		d.calls++
		for _, m := range messages {
			d.open(m)
		}
	}}
	return d
}

func fleetAddr(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, 0, byte(2 + i)}) }

func (d *fleetDownload) SendBatch(datagrams []udp.Datagram) int {
	d.calls++
	n := min(len(datagrams), d.most)
	for _, datagram := range datagrams[:n] {
		d.open(datagram.Message)
	}
	d.onBatch()
	return n
}

func (d *fleetDownload) open(m []byte) {
	for _, far := range d.far {
		if plain, result := far.opener.open(slices.Clone(m)); result == opened {
			d.got = append(d.got, int(be.Uint32(plain[28:])))
		}
	}
}

// send sends one batch of numbered packets to these devices.
func (d *fleetDownload) send(devices ...int) {
	var buffers [][]byte
	var sizes []int
	for n, i := range devices {
		packet := numbered("192.168.0.1", fleetAddr(i).String(), n, 100)
		buffers, sizes = append(buffers, withRoom(packet)), append(sizes, len(packet))
	}
	d.sendBatch(buffers, sizes, d.engine.now())
}

func TestOutboxSendsEverythingInOrder(t *testing.T) {
	for _, c := range []struct {
		name        string
		most, calls int
		devices     []int
	}{
		{"one call for many devices", udp.MaxDatagrams, 2, slices.Repeat([]int{0, 1}, udp.MaxDatagrams)},
		{"a run does not overtake", udp.MaxDatagrams, 3, []int{0, 1, 0, 0, 2, 1}},
		{"the bind stops early", 2, 4, []int{0, 1, 2, 0, 1, 2}},
		{"the bind refuses", 0, 5, []int{0, 1, 2}},
	} {
		d := newFleetDownload(t, c.most)
		d.send(c.devices...)
		if sent := d.engine.Stats().TxPackets; len(d.got) != len(c.devices) || !slices.IsSorted(d.got) || d.calls != c.calls || int(sent) != len(d.got) {
			t.Errorf("%s: got %v in %d calls, want %d calls; %d counted", c.name, d.got, d.calls, c.calls, sent)
		}
	}
}

func TestOutboxKeepsToTheSendDeadline(t *testing.T) {
	d := newFleetDownload(t, 2)
	d.onBatch = func() { d.engine.SetSendDeadline(time.Time{}) }
	d.send(0, 1, 2, 0, 1, 2)
	if s := d.engine.Stats(); len(d.got) != 2 || s.TxPackets != 2 || s.Fenced != 4 {
		t.Errorf("got %v; %d counted as sent, %d as fenced", d.got, s.TxPackets, s.Fenced)
	}
}

// A late message could make a device roam back from its new gateway.
func TestOutboxChecksDevicesAgain(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(*Engine, *peer)
		want   []int
	}{
		{"paused", func(e *Engine, p *peer) { e.Pause(p.Key) }, []int{0, 1, 2, 3, 5}},
		{"dropped", func(e *Engine, p *peer) { e.Drop(p.Key) }, []int{0, 1, 2, 3, 5}},
		{"transferred", func(e *Engine, p *peer) { e.Pause(p.Key); p.transferred.Store(true) }, []int{0, 1, 2, 3, 4, 5}},
	} {
		d := newFleetDownload(t, 2)
		d.onBatch = func() { c.change(d.engine, d.engine.allowed.lookup(fleetAddr(1))) }
		d.send(0, 1, 2, 0, 1, 2)
		if sent := d.engine.Stats().TxPackets; !slices.Equal(d.got, c.want) || int(sent) != len(c.want) {
			t.Errorf("%s: got %v, want %v; %d counted", c.name, d.got, c.want, sent)
		}
	}
}
