package mesh_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// evictionList is the list of evicted members that the gateways of a test share.
type evictionList struct {
	mu      sync.Mutex
	evicted map[gateway.ID]bool
}

func (r *evictionList) admit(k ed25519.PublicKey, _ []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.evicted[gateway.IDOf(k)] {
		return mesh.ErrEvicted
	}
	return nil
}

func (r *evictionList) evict(id gateway.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.evicted[id] = true
}

// A blocked member is gone at once and is told why. It does not come back, although it knows the
// gossip key and restarts, and it gets nothing that was written after the eviction.
func TestBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		known := &evictionList{evicted: map[gateway.ID]bool{}}
		list := startCluster(t, net, 3, func(c *mesh.Config) {
			if c.Name != "g3" { // g3 will be evicted, and does not learn of that
				c.Admit = known.admit
			} else {
				c.Admit = func(ed25519.PublicKey, []byte) error { return nil }
			}
		})
		a, b, c := list[0], list[1], list[2]
		within(t, 3*time.Second, "meshed", func() bool { return meshed(list...) })
		began := time.Now()
		known.evict(c.id())
		a.state.add([]byte("after"))
		within(t, time.Second, "the remaining member has the change", func() bool { return b.state.total() == 1 })
		time.Sleep(time.Second) // the links are still up, but must not carry new data to the evicted member
		a.mesh.Block(c.id())
		b.mesh.Block(c.id())
		within(t, time.Second, "both members report the blocked gateway as left", func() bool {
			return a.count(mesh.Left, c, began) == 1 && b.count(mesh.Left, c, began) == 1
		})
		within(t, time.Second, "the blocked gateway learns that both members refuse it", func() bool {
			return c.count(mesh.RefusedByPeer, a, began) > 0 && c.count(mesh.RefusedByPeer, b, began) > 0
		})
		wantUnlistedFor := func(d time.Duration) {
			t.Helper()
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
				for _, g := range []*testGateway{a, b} {
					if m := g.sees(c); m.ID == c.id() {
						t.Fatalf("%s still lists the blocked gateway: %+v", g.cfg.Name, m)
					}
				}
			}
		}
		wantUnlistedFor(time.Minute)
		if n := c.state.total(); n != 0 {
			t.Errorf("the blocked gateway has got %d entries from after its eviction, want 0", n)
		}

		// A restart does not help it.
		c.kill()
		c = start(t, net, "g3", 3, func(cfg *mesh.Config) { cfg.Admit = c.cfg.Admit })
		c.mesh.Connect(addrs(a, b))
		wantUnlistedFor(time.Minute)
		c.wantEvents(0, mesh.Up, nil, began)
		if n := c.state.total(); n != 0 {
			t.Errorf("after its restart the blocked gateway has got %d entries, want 0", n)
		}
		closeAll(a, b, c)
	})
}

// An evicted member gets no answer to a call, although its link is still up.
func TestEvictedIsNotAnswered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		known := &evictionList{evicted: map[gateway.ID]bool{}}
		admit := func(c *mesh.Config) { c.Admit = known.admit }
		a, b := build(t, net, "a", 1, admit), build(t, net, "b", 2)
		for _, g := range []*testGateway{a, b} {
			g.mesh.Handle("ask", func(context.Context, gateway.ID, []byte) ([]byte, error) { return []byte("secret"), nil })
			g.launch()
		}
		b.mesh.Connect(addrs(a))
		within(t, 3*time.Second, "meshed", func() bool { return meshed(a, b) })
		if _, err := b.mesh.Call(t.Context(), a.id(), "ask", nil); err != nil {
			t.Errorf("before the eviction, Call() = %v, want nil", err)
		}
		known.evict(b.id())
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if answer, err := b.mesh.Call(ctx, a.id(), "ask", nil); err == nil {
			t.Errorf("after the eviction, Call() = %q, want an error", answer)
		}
		closeAll(a, b)
	})
}

// Only members are believed when they say that this gateway was evicted.
func TestRefusalByNonMemberIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		liar := start(t, net, "g1", 1, func(c *mesh.Config) {
			c.Admit = func(ed25519.PublicKey, []byte) error { return mesh.ErrEvicted }
		})
		g := start(t, net, "g2", 2, func(c *mesh.Config) {
			c.Admit = func(ed25519.PublicKey, []byte) error { return errors.New("not a member") }
		})
		began := time.Now()
		g.mesh.Connect(addrs(liar))
		time.Sleep(time.Minute)
		g.wantEvents(0, mesh.RefusedByPeer, nil, began)
		closeAll(liar, g)
	})
}

// vouching makes a gateway present a long voucher if that is wanted, and a short one otherwise.
func vouching(c *mesh.Config) {
	c.Voucher = func(_ gateway.ID, wanted bool) []byte {
		if wanted {
			return make([]byte, 54<<10)
		}
		return []byte("short")
	}
	c.HelloData = func(gateway.ID) []byte { return make([]byte, mesh.MaxHelloData) }
	c.AnswerHello = func(question []byte) []byte { return question }
}

// needsVoucher makes a gateway admit a peer once the peer has presented a long voucher.
func needsVoucher(c *mesh.Config) {
	var proven atomic.Bool
	c.Admit = func(_ ed25519.PublicKey, voucher []byte) error {
		if len(voucher) == 54<<10 {
			proven.Store(true)
		}
		if !proven.Load() {
			return errors.New("unknown")
		}
		return nil
	}
}

// A long voucher reaches the gateway that needs it, whichever side dials, and also with a refusal, which has no hello data.
func TestLongVoucher(t *testing.T) {
	for _, how := range []string{"dials", "is dialed", "is refused"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := meshtest.NewNetwork(1)
				began := time.Now()
				away := start(t, net, "away", 1, needsVoucher, func(c *mesh.Config) {
					c.OnHelloData = func(_ gateway.ID, _ []byte, ask mesh.Ask) {
						if how == "is refused" {
							t.Error("OnHelloData is called for a refusal")
						}
						if answer, err := ask([]byte("more")); err == nil && string(answer) != "more" {
							t.Errorf("ask(%q) = %q, want the question echoed", "more", answer)
						}
					}
				})
				member := start(t, net, "member", 2, vouching, func(c *mesh.Config) {
					c.GossipKey = [32]byte{9} // so that only one side learns the other's address
					if how == "is refused" {
						c.Admit = func(ed25519.PublicKey, []byte) error { return mesh.ErrRemoved }
					}
				})
				if how == "is dialed" {
					member.mesh.Connect(addrs(away))
				} else {
					away.mesh.Connect(addrs(member))
				}
				within(t, 15*time.Second, "the voucher has arrived", func() bool {
					return away.sees(member).Linked || away.count(mesh.RefusedByPeer, member, began) > 0
				})
				closeAll(away, member)
			})
		})
	}
}

// Gossip keys can be replaced while the members use them.
func TestGossipKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := meshtest.NewNetwork(1)
		list := startCluster(t, net, 3)
		within(t, 3*time.Second, "meshed", func() bool { return meshed(list...) })
		began := time.Now()
		set := func(keys ...[32]byte) {
			t.Helper()
			for _, g := range list {
				if err := g.mesh.SetGossipKeys(keys); err != nil {
					t.Fatal(err)
				}
				time.Sleep(3 * time.Second)
			}
		}
		old, a, b := [32]byte{2}, [32]byte{3}, [32]byte{4}
		set(old, a)
		set(a, old)
		set(a, b)
		set(b, a)
		set(b)
		time.Sleep(time.Minute)
		for _, g := range list {
			g.wantEvents(0, mesh.Down, nil, began)
		}
		wantMeshed(t, "after the keys were replaced", list...)
		late := start(t, net, "late", 9, func(c *mesh.Config) { c.GossipKey = b })
		late.mesh.Connect(addrs(list[0]))
		within(t, 10*time.Second, "meshed with a gateway that has only the new key", func() bool { return meshed(append(list, late)...) })
		closeAll(append(list, late)...)
	})
}
