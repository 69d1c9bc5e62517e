package vpn

import (
	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
)

// Offload moves packets between the network cards and the engine, past the host's IP stack. The engine treats those
// packets like the packets of its sockets and its TUN.
type Offload interface {
	// Attach is called by each Run, with the name and the queues of the TUN. It returns the queues to use instead, and
	// the rings to read.
	Attach(name string, queues []tun.Queue) ([]tun.Queue, []Ring)
	// Heard is called after a socket has delivered authentic, fresh transport messages. It must not block.
	Heard(from conn.Endpoint)
}

// Ring delivers offloaded packets. One goroutine reads it.
type Ring interface {
	// Receive waits for a batch: datagrams as from a socket, and packets with a vnet header as from a TUN queue. The
	// caller may overwrite the batch, which is valid until the next call. Receive fails only when Config.Bind is
	// closed.
	Receive() (datagrams []udp.Segments, packets [][]byte, err error)
	// Congested reports whether the last Receive left so many packets waiting that the ring may soon overflow.
	Congested() bool
}

// startOffload starts a goroutine for each ring of Config.Offload, and returns the queues to use.
func (e *Engine) startOffload(
	group *errgroup.Group, queues []tun.Queue, mergesUDP bool, offers chan<- *part,
) []tun.Queue {
	if e.cfg.Offload == nil || len(queues) == 0 {
		return queues
	}
	name, _ := e.tun().Name() // without a name, nothing is offloaded
	queues, rings := e.cfg.Offload.Attach(name, queues)
	for i, ring := range rings {
		out := writerOf(queues, i*len(queues)/len(rings), mergesUDP)
		group.Go(func() error { e.serveRing(ring, out, offers); return nil })
	}
	return queues
}

// serveRing does the work of receiveSegments and transmitSupers for a ring, until the bind is closed. Both directions
// wait in the same ring, so they share one fairness. A flood in one direction would otherwise throttle the busiest
// device of the other direction.
func (e *Engine) serveRing(ring Ring, out *tun.BatchWriter, offers chan<- *part) {
	r := e.newReceiver(out)
	receiving := &team{offers: offers}
	t := &superTransmitter{transmitter: e.newTransmitter(offers), buffer: make([]byte, sealBuffer)}
	for {
		datagrams, packets, err := ring.Receive()
		if err != nil {
			return
		}
		if len(datagrams) > 0 {
			now := e.now()
			r.fair.setCongested(ring.Congested())
			r.receiveBatch(receiving, datagrams, now)
			receiving.worked(now, e.now())
		}
		if len(packets) > 0 {
			t.fair, t.backlog = r.fair, (backlog{})
			if ring.Congested() {
				t.backlog.packets = standingQueue
			}
			for _, p := range packets {
				t.take(p)
			}
			t.flush()
			r.fair = t.fair
		}
	}
}
