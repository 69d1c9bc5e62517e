package vpn

import (
	"context"
	"crypto/cipher"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.org/x/sync/errgroup"
)

// A goroutine that one heavy device saturates divides its batches into parts. Helpers on other cores run the cipher
// over some, and nothing else: counters, replay window, routing and writing stay with the goroutine, in the order of the
// batch.
//
//	goroutine  read ─ offer ─ cipher 0 ─ write 0 ─ write 1 ─ write 2 ─ cipher 4 ─ write 3 ─ write 4
//	helper                 └─── cipher 1 ─ cipher 2 ─ cipher 3

const (
	partSize   = 1<<16 - 1 - 20 - 8 // bytes of messages, at most: one system call sends them
	maxParts   = 8                  // of a batch
	minShared  = 3 * partSize       // bytes of a batch; a smaller one is done before a helper is awake
	maxHelpers = maxParts - 1
)

// part is transport messages under one key, with their headers. It has a copy of the key, so that no lock is held.
type part struct {
	messages  [][]byte
	seals     bool   // else it opens
	authentic []bool // of each opened message

	aead  cipher.AEAD
	key   *Key // inside aead; zero between batches
	nonce [chacha20poly1305.NonceSize]byte

	free atomic.Bool        // offered, and nobody has begun; who resets it runs the part
	done chan time.Duration // a helper has run it in that time
	ran  bool               // by the goroutine that offered it
}

// run seals or opens the messages in place, and erases the key.
func (p *part) run() {
	p.authentic = p.authentic[:0]
	for _, m := range p.messages {
		copy(p.nonce[4:], m[8:headerSize])
		if p.seals {
			p.aead.Seal(m[headerSize:headerSize], p.nonce[:], m[headerSize:len(m)-tagSize], nil)
			continue
		}
		_, err := p.aead.Open(m[headerSize:headerSize], p.nonce[:], m[headerSize:], nil)
		p.authentic = append(p.authentic, err == nil)
	}
	clear(p.key[:])
}

// startHelpers starts n helpers, and returns where parts are offered to them; nil if n is 0.
func (g *Gateway) startHelpers(ctx context.Context, group *errgroup.Group, n int) chan<- *part {
	if n == 0 {
		return nil
	}
	offers := make(chan *part, n*maxParts)
	for range n {
		group.Go(func() error { return g.help(ctx, offers) })
	}
	return offers
}

// help runs the parts that are offered.
func (g *Gateway) help(ctx context.Context, offers <-chan *part) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case p := <-offers:
			if p.free.CompareAndSwap(true, false) { // an old offer may win a part of a later batch, which is as good
				began := time.Now()
				p.run()
				g.count.helped.Add(uint64(len(p.messages)))
				p.done <- time.Since(began)
			}
		}
	}
}

// team is how one goroutine shares its batches. The zero value never does.
type team struct {
	offers chan<- *part // nil: there are no helpers
	load   load
	parts  []*part // made when first needed
	n      int     // parts of this batch
	effort effort  // of this batch
}

// shares reports whether batches are to be shared now.
func (t *team) shares() bool { return t.load.shares && t.offers != nil }

// next returns an empty part, which counts after add. It is nil if x/crypto hides its keys.
func (t *team) next(seals bool) *part {
	if t.n == len(t.parts) {
		aead := newAEAD(new(Key))
		key := aeadKey(aead)
		if key == nil {
			return nil
		}
		t.parts = append(t.parts, &part{aead: aead, key: key, done: make(chan time.Duration, 1)})
	}
	p := t.parts[t.n]
	p.messages, p.seals, p.ran = p.messages[:0], seals, false
	return p
}

// add offers the part that next has returned. The goroutine keeps the first one, which it needs at once.
func (t *team) add(p *part) {
	p.free.Store(true)
	if t.n++; t.n > 1 {
		select {
		case t.offers <- p:
		default:
		}
	}
}

// await returns part i when it has been run; it must be called for each, in order. Rather than wait for a helper, the
// goroutine runs later parts itself.
func (t *team) await(i int) *part {
	p := t.parts[i]
	for _, later := range t.parts[i:t.n] {
		if p.ran || len(p.done) > 0 {
			break
		}
		if later.free.CompareAndSwap(true, false) {
			later.run()
			later.ran = true
		}
	}
	if !p.ran {
		began := time.Now()
		t.effort.helped += <-p.done
		t.effort.waited += time.Since(began)
	}
	return p
}

// finish follows the last await of parts that were made since began.
func (t *team) finish(began, now time.Duration) {
	t.effort.shared += now - began
	t.n = 0
}

// worked records that the goroutine was busy since began.
func (t *team) worked(began, now time.Duration) {
	t.effort.busy = now - began
	t.load.add(t.effort, now)
	t.effort = effort{}
}
