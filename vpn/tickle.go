package vpn

import (
	"context"
	"sync"
	"time"

	"gatemesh/node/loop"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/tun"
)

// A program that waits for data does not notice that its TCP connection is lost, and a reset works only with the right sequence
// number. So the gateway sends the device a "tickle ACK", as CTDB does: an empty segment outside the window. The device answers with
// an ACK that has its sequence numbers (RFC 9293 §3.10.7.4), and the gateway answers that ACK with a reset.
//
// A tickle does not harm a connection that works. It also reveals a connection that the device has forgotten: the device then answers
// with a reset.
const (
	tickleTries  = 3
	tickleRetry  = 600 * time.Millisecond // Linux answers one such segment per connection in 500 ms
	ticklePause  = 50 * time.Millisecond  // between two rounds
	ticklesEach  = 256                    // per device and round, so that the answers fit the socket buffers
	tickleSpread = 0x55555555             // distance between the sequence numbers of two tries; at most one try is within the window
)

// tickles holds the requests to runTickles.
type tickles struct {
	wake chan struct{} // capacity 1: connections may have been lost, or there are exits to probe

	mu    sync.Mutex // guards the field below
	probe map[PartnerID]bool
}

// ProbeConnections tickles the TCP connections that leave at an exit, for the devices that this gateway serves. A connection ends
// if its device or its exit no longer knows the connection. ProbeConnections does not block.
func (g *Gateway) ProbeConnections(exit PartnerID) {
	t := &g.tickles
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.probe == nil {
		t.probe = map[PartnerID]bool{}
	}
	t.probe[exit] = true
	wake(t.wake)
}

func (t *tickles) takeProbes() (exits map[PartnerID]bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	exits, t.probe = t.probe, nil
	return exits
}

// tickleQueue holds the connections that are being tickled.
type tickleQueue map[deviceConnection]tickleAttempt

type deviceConnection struct {
	peer *peer
	filter.Connection
}

type tickleAttempt struct {
	tries int
	due   time.Duration // on the engine's clock
}

// runTickles tickles the connections whose exit is lost, and those that ProbeConnections asks for, until ctx ends.
func (g *Gateway) runTickles(ctx context.Context) error {
	queue := tickleQueue{}
	for {
		if len(queue) == 0 {
			queue = tickleQueue{} // maps do not shrink
		}
		if len(queue) == 0 || len(g.tickles.wake) > 0 {
			if !loop.Wait(ctx, g.tickles.wake, nil) {
				return nil
			}
			g.queueTickles(queue)
		}
		g.sendTickles(queue)
		if loop.Sleep(ctx, ticklePause) != nil {
			return nil
		}
	}
}

func (g *Gateway) queueTickles(queue tickleQueue) {
	probe := g.tickles.takeProbes()
	g.eachConnection(g.allPeers(), func(p *peer, c filter.Connection, e exit) {
		key := deviceConnection{p, c}
		if _, queued := queue[key]; !queued && c.Protocol == filter.TCP && (e.state == ExitLost || probe[e.id]) {
			queue[key] = tickleAttempt{}
		}
	})
}

// sendTickles sends one round of the tickles that are due. A connection gets all tries even if it has been reset meanwhile, because
// the reset may have been lost.
func (g *Gateway) sendTickles(queue tickleQueue) {
	t, sent, now := &transmitter{g: g}, map[*peer]int{}, g.now()
	for c, a := range queue {
		if now < a.due || sent[c.peer] == ticklesEach {
			continue
		}
		sent[c.peer]++
		if !c.peer.paused.Load() && !c.peer.dead.Load() {
			packet := tun.Tickle(c.Remote, c.Device, uint32(a.tries)*tickleSpread)
			t.sendRun(c.peer, [][]byte{withRoom(packet)}, []int{len(packet)}, now)
		}
		if queue[c] = (tickleAttempt{a.tries + 1, now + tickleRetry}); a.tries+1 == tickleTries {
			delete(queue, c)
		}
	}
}
