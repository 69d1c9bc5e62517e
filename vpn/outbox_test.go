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
	d := &fleetDownload{transmitter: transmitter{engine: newStoppedEngine(t)}, most: most, onBatch: func() {}}
	for i := range 3 {
		_, far := addSession(t, d.engine, fleetAddr(i))
		d.far = append(d.far, far)
	}
	d.outbox.bind = d
	d.engine.batch = udp.MaxDatagrams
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
		buffers = append(buffers, withRoom(packet))
		sizes = append(sizes, len(packet))
	}
	d.sendBatch(buffers, sizes, d.engine.now())
}

// wantReceived checks the numbers of the packets that the devices have opened, and that the engine counts as many.
func (d *fleetDownload) wantReceived(t *testing.T, want []int) {
	t.Helper()
	if !slices.Equal(d.got, want) {
		t.Errorf("the devices received the packets %v, want %v", d.got, want)
	}
	d.engine.WantCounters(t, "after the batch", Counters{"TxPackets": uint64(len(want))})
}

func TestOutboxSendsEverythingInOrder(t *testing.T) {
	for _, c := range []struct {
		name    string
		most    int   // datagrams that the bind takes in one call
		devices []int // the destination of each packet
		calls   int
	}{
		{name: "one call for many devices", most: udp.MaxDatagrams, devices: slices.Repeat([]int{0, 1}, udp.MaxDatagrams), calls: 2},
		{name: "a run does not overtake", most: udp.MaxDatagrams, devices: []int{0, 1, 0, 0, 2, 1}, calls: 3},
		{name: "the bind stops early", most: 2, devices: []int{0, 1, 2, 0, 1, 2}, calls: 4},
		{name: "the bind refuses", most: 0, devices: []int{0, 1, 2}, calls: 5},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := newFleetDownload(t, c.most)
			d.send(c.devices...)
			var all []int
			for n := range c.devices {
				all = append(all, n)
			}
			d.wantReceived(t, all)
			if d.calls != c.calls {
				t.Errorf("the bind was called %d times, want %d", d.calls, c.calls)
			}
		})
	}
}

func TestOutboxKeepsToTheSendDeadline(t *testing.T) {
	d := newFleetDownload(t, 2)
	d.onBatch = func() { d.engine.SetSendDeadline(time.Time{}) }
	d.send(0, 1, 2, 0, 1, 2)
	d.wantReceived(t, []int{0, 1})
	d.engine.WantCounters(t, "after the deadline", Counters{"Fenced": 4})
}

// A late message could make a device roam back from its new gateway.
func TestOutboxChecksDevicesAgain(t *testing.T) {
	transfer := func(e *Engine, p *peer) {
		e.Pause(p.Key)
		p.transferred.Store(true)
	}
	for _, c := range []struct {
		name   string
		change func(*Engine, *peer)
		want   []int
	}{
		{"paused", func(e *Engine, p *peer) { e.Pause(p.Key) }, []int{0, 1, 2, 3, 5}},
		{"dropped", func(e *Engine, p *peer) { e.Drop(p.Key) }, []int{0, 1, 2, 3, 5}},
		{"transferred", transfer, []int{0, 1, 2, 3, 4, 5}},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := newFleetDownload(t, 2)
			d.onBatch = func() { c.change(d.engine, d.engine.allowed.lookup(fleetAddr(1))) }
			d.send(0, 1, 2, 0, 1, 2)
			d.wantReceived(t, c.want)
		})
	}
}
