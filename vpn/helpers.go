package vpn

import (
	"context"
	"crypto/cipher"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.org/x/sync/errgroup"
)

// A goroutine that is saturated by one busy device divides its batches into parts. Helper goroutines on other cores encrypt or
// decrypt some of the parts, and do nothing else. Counters, replay window, routing and writing stay with the original goroutine,
// in batch order.
//
//	goroutine  read ─ offer ─ cipher 0 ─ write 0 ─ write 1 ─ write 2 ─ cipher 4 ─ write 3 ─ write 4
//	helper                 └─── cipher 1 ─ cipher 2 ─ cipher 3

const (
	partSize   = 1<<16 - 1 - 20 - 8 // maximum bytes per part: what one system call can send
	maxParts   = 8                  // per batch
	minShared  = 3 * partSize       // minimum batch size in bytes; a smaller batch is done before a helper wakes up
	maxHelpers = maxParts - 1
)

// part is a group of transport messages under one key, with their headers. It holds a copy of the key, so that it needs no lock.
type part struct {
	messages  [][]byte
	seals     bool   // true: encrypt; false: decrypt
	authentic []bool // decryption result of each message

	aead  cipher.AEAD
	key   *Key // inside aead; zero between batches
	nonce [chacha20poly1305.NonceSize]byte

	free atomic.Bool        // offered and unclaimed; the goroutine that clears the flag runs the part
	done chan time.Duration // receives the time that a helper spent on the part
	ran  bool               // the offering goroutine ran the part itself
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

// startHelpers starts n helpers and returns the channel on which to offer them parts; nil if n is 0.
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
			if p.free.CompareAndSwap(true, false) { // a stale offer may claim the part in a later batch, which is harmless
				began := time.Now()
				p.run()
				g.count.helped.Add(uint64(len(p.messages)))
				p.done <- time.Since(began)
			}
		}
	}
}

// team holds the state with which one goroutine shares its batches with helpers. The zero value never shares.
type team struct {
	offers chan<- *part // nil: there are no helpers
	load   load
	parts  []*part // allocated on first use
	n      int     // parts of this batch
	effort effort  // of this batch
}

// shares reports whether batches are to be shared now.
func (t *team) shares() bool { return t.load.shares && t.offers != nil }

// next returns an empty part, which joins the batch when add is called. It returns nil if the key inside x/crypto's cipher is
// not accessible.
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

// add offers the part returned by next to the helpers. The first part of a batch is not offered, because the goroutine needs it
// at once.
func (t *team) add(p *part) {
	p.free.Store(true)
	if t.n++; t.n > 1 {
		select {
		case t.offers <- p:
		default:
		}
	}
}

// await returns part i once it has been run. Call it for each part, in order. Instead of waiting for a helper, the goroutine
// runs later parts itself.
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

// finish ends a shared batch that started at began. Call it after the last await.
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
