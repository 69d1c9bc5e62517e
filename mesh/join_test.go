package mesh_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"errors"
	"net/netip"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// A gateway that the members do not admit gets no link and no data, although it knows the gossip key.
func TestKeyThatIsNotAdmitted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var vouchers atomic.Int32
		admit := func(c *mesh.Config) {
			c.Admit = func(key ed25519.PublicKey, voucher []byte) error {
				if string(voucher) == "friend" {
					vouchers.Add(1)
					return nil
				}
				return errors.New("not a member")
			}
			if c.Name != "c" {
				c.Voucher = func(gateway.ID, bool) []byte { return []byte("friend") }
			}
		}
		a, b := start(t, n, "a", 1, admit), start(t, n, "b", 2, admit)
		b.mesh.Connect(addrs(a))
		within(t, 3*time.Second, "meshed", func() bool { return meshed(a, b) })

		// The stranger c has no voucher, and admits the others.
		a.state.add([]byte("secret"))
		c := start(t, n, "c", 3, func(cfg *mesh.Config) { cfg.Voucher = nil })
		c.mesh.Connect(addrs(a, b))
		time.Sleep(time.Minute)
		for _, g := range []*testGateway{a, b} {
			if g.sees(c).Linked {
				t.Errorf("%s has a link to the stranger", g.cfg.Name)
			}
			if c.sees(g).Linked {
				t.Errorf("the stranger has a link to %s", g.cfg.Name)
			}
			g.wantEvents(0, mesh.Up, c, time.Time{})
		}
		c.wantEvents(0, mesh.Synced, nil, time.Time{})
		if n := c.state.total(); n != 0 {
			t.Errorf("the stranger has got %d entries, want 0", n)
		}
		if err := c.mesh.Send(a.id(), "note", nil); !errors.Is(err, mesh.ErrNotLinked) {
			t.Errorf("the stranger's Send() = %v, want ErrNotLinked", err)
		}
		if vouchers.Load() == 0 {
			t.Error("Admit has never got a member's voucher")
		}
		closeAll(a, b, c)
	})
}

// A newcomer may arrive before a member has learned of its admission. Recheck links them without
// delay.
func TestAdmittedLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var heard atomic.Bool
		newcomer := gatewayID(key("c"))
		a := start(t, n, "a", 1, func(c *mesh.Config) {
			c.Admit = func(key ed25519.PublicKey, _ []byte) error {
				if gateway.IDOf(key) == newcomer && !heard.Load() {
					return errors.New("not a member")
				}
				return nil
			}
		})
		b := start(t, n, "b", 2)
		b.mesh.Connect(addrs(a))
		within(t, 3*time.Second, "meshed", func() bool { return meshed(a, b) })
		c := start(t, n, "c", 3)
		c.mesh.Connect(addrs(a, b))
		for range 20 {
			time.Sleep(time.Second)
			if meshed(a, c) {
				t.Fatal("a member has linked to the newcomer before it has learned of the admission")
			}
		}
		heard.Store(true)
		a.mesh.Recheck()
		within(t, 200*time.Millisecond, "meshed with the newcomer", func() bool { return meshed(a, b, c) })
		closeAll(a, b, c)
	})
}

// If only one side admits the other, neither reports a link.
func TestAdmissionIsMutual(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1)
		b := start(t, n, "b", 2, func(c *mesh.Config) {
			c.Admit = func(ed25519.PublicKey, []byte) error { return errors.New("nobody") }
		})
		b.mesh.Connect(addrs(a))
		a.mesh.Connect(addrs(b))
		time.Sleep(30 * time.Second)
		a.wantEvents(0, mesh.Up, b, time.Time{})
		b.wantEvents(0, mesh.Up, a, time.Time{})
		closeAll(a, b)
	})
}

func TestOtherClustersDoNotMix(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1)
		b := start(t, n, "b", 2, func(c *mesh.Config) { c.Cluster = [16]byte{9} })
		c := start(t, n, "c", 3, func(c *mesh.Config) { c.GossipKey = [32]byte{9} })
		b.mesh.Connect(addrs(a))
		c.mesh.Connect(addrs(a))
		time.Sleep(time.Minute)
		for _, g := range []*testGateway{a, b} {
			if members := g.mesh.Members(); len(members) > 1 {
				t.Errorf("at %s, Members() = %+v, want at most one", g.cfg.Name, members)
			}
		}
		a.wantEvents(0, mesh.Up, b, time.Time{})
		wantMeshed(t, "with different gossip keys in one cluster", a, c)
		closeAll(a, b, c)
	})
}

// joining returns the configuration of a newcomer called name on host i.
func joining(n *meshtest.Network, name string, i int) (mesh.JoinConfig, *history) {
	s := newHistory(name)
	return mesh.JoinConfig{
		Key:        key(name),
		Credential: mesh.Credential{Secret: [32]byte{3}},
		Name:       name,
		Version:    "v7",
		Format:     3,
		Network:    n.Host(meshtest.Addr(i)),
		State:      s,
	}, s
}

// wantNewcomer checks that a member has seen the name, the key and the host of the gateway called name.
func wantNewcomer(t *testing.T, got mesh.Newcomer, name string, host netip.Addr) {
	t.Helper()
	if got.Name != name {
		t.Errorf("Newcomer.Name = %q, want %q", got.Name, name)
	}
	if want := key(name).Public(); !got.Key.Equal(want) {
		t.Errorf("Newcomer.Key = %x, want %x", got.Key, want)
	}
	if got.Addr.Addr() != host {
		t.Errorf("Newcomer.Addr = %v, want the host %v", got.Addr, host)
	}
}

// wantPortError checks that the error of [mesh.New] names the port that is taken.
func wantPortError(t *testing.T, err error, network, addr string) {
	t.Helper()
	got, ok := errors.AsType[*mesh.PortError](err)
	if !ok {
		t.Errorf("New(a taken port) = %v, want a *PortError", err)
	} else if got.Network != network || got.Addr != addr {
		t.Errorf("New() fails for %s %s, want %s %s", got.Network, got.Addr, network, addr)
	}
}

func TestJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var came mesh.Newcomer
		a := start(t, n, "a", 1, func(c *mesh.Config) {
			c.Accept = func(_ context.Context, nc mesh.Newcomer) ([]byte, error) {
				came = nc
				return []byte("welcome"), nil
			}
		})
		for range 1000 {
			a.state.add(bytes.Repeat([]byte{1}, 4<<10))
		}
		cfg, state := joining(n, "b", 2)
		data, local, err := mesh.Join(t.Context(), cfg, a.addr())
		if err != nil || string(data) != "welcome" {
			t.Fatalf("Join() = %q, %v, want %q", data, err, "welcome")
		}
		if want := meshtest.Addr(2); local != want {
			t.Errorf("Join() returns the local address %v, want %v", local, want)
		}
		if !equal(state, a.state) {
			t.Errorf("the newcomer has %d entries, want the member's %d", state.total(), a.state.total())
		}
		wantNewcomer(t, came, "b", meshtest.Addr(2))
		if came.Version != cfg.Version {
			t.Errorf("Newcomer.Version = %q, want %q", came.Version, cfg.Version)
		}
		if came.Format != cfg.Format {
			t.Errorf("Newcomer.Format = %d, want %d", came.Format, cfg.Format)
		}
		closeAll(a)
	})
}

func TestJoinRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		welcomes := 0
		welcome := func(context.Context, mesh.Newcomer) ([]byte, error) {
			welcomes++
			return nil, errors.New("3 of 3 gateways are there")
		}
		a := start(t, n, "a", 1, func(c *mesh.Config) { c.Accept = welcome })
		b := start(t, n, "b", 2)
		c := start(t, n, "c", 3, func(c *mesh.Config) {
			c.Accept = func(context.Context, mesh.Newcomer) ([]byte, error) { return nil, mesh.ErrNotMember }
		})
		d := start(t, n, "d", 4, func(c *mesh.Config) { c.Secrets = nil })
		a.state.add([]byte("secret"))

		cfg, state := joining(n, "e", 5)
		cfg.Credential.Secret = [32]byte{4}
		if _, _, err := mesh.Join(t.Context(), cfg, a.addr()); !errors.Is(err, mesh.ErrWrongKey) {
			t.Errorf("Join(a wrong key) = %v, want ErrWrongKey", err)
		}
		if welcomes != 0 {
			t.Errorf("Accept was called %d times for a wrong key, want 0", welcomes)
		}

		cfg.Credential.Secret = [32]byte{3}
		var refused *mesh.RefusedError
		if _, _, err := mesh.Join(t.Context(), cfg, a.addr()); !errors.As(err, &refused) || !strings.Contains(refused.Reason, "3 of 3") {
			t.Errorf("Join(refused by Accept) = %v, want a *RefusedError with the text of Accept's error", err)
		}
		for _, g := range []*testGateway{b, c, d} {
			if _, _, err := mesh.Join(t.Context(), cfg, g.addr()); !errors.Is(err, mesh.ErrNotMember) {
				t.Errorf("Join(at %s, which admits nobody) = %v, want ErrNotMember", g.cfg.Name, err)
			}
		}
		nobody := netip.AddrPortFrom(meshtest.Addr(4), 1)
		if _, _, err := mesh.Join(t.Context(), cfg, nobody); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("Join(at a closed port) = %v, want ECONNREFUSED", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		n.Vanish(a.host)
		if _, _, err := mesh.Join(ctx, cfg, a.addr()); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Join(at a silent host) = %v, want the context's deadline", err)
		}
		n.Return(a.host)
		if got := state.total(); got != 0 {
			t.Errorf("the refused newcomer has got %d entries, want 0", got)
		}
		closeAll(a, b, c, d)
	})
}

// A gateway without the cluster key cannot pretend to be a member.
func TestJoinAtAnImpostor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		a := start(t, n, "a", 1, func(c *mesh.Config) {
			c.Secrets = keys([32]byte{9})
			c.Accept = func(context.Context, mesh.Newcomer) ([]byte, error) { return nil, nil }
		})
		cfg, _ := joining(n, "b", 2)
		if _, _, err := mesh.Join(t.Context(), cfg, a.addr()); !errors.Is(err, mesh.ErrWrongKey) {
			t.Errorf("Join(at an impostor) = %v, want ErrWrongKey", err)
		}
		closeAll(a)
	})
}

func TestNewRejectsInvalidConfig(t *testing.T) {
	n := meshtest.NewNetwork(1)
	h := n.Host(meshtest.Addr(1))
	good := mesh.Config{Key: key("a"), Network: h, Listen: ":7946"}
	m, err := mesh.New(good)
	if err != nil {
		t.Fatal(err)
	}
	_, err = mesh.New(good)
	wantPortError(t, err, "tcp", ":7946")
	if _, err := mesh.New(mesh.Config{Key: good.Key[:5], Network: h}); err == nil {
		t.Error("New(a short key) = nil, want an error")
	}
	if err := m.Close(); err != nil {
		t.Errorf("Close() = %v, want nil", err)
	}
	if err := m.Close(); err != nil {
		t.Errorf("the second Close() = %v, want nil", err)
	}
	if err := m.Run(t.Context()); err == nil {
		t.Error("Run() after Close = nil, want an error")
	}

	// The port was released. A taken UDP port is an error, too.
	udp, err := h.ListenPacket(":7946")
	if err != nil {
		t.Fatal(err)
	}
	_, err = mesh.New(good)
	wantPortError(t, err, "udp", ":7946")
	udp.Close()
	if m, err = mesh.New(good); err != nil {
		t.Fatal(err)
	}
	m.Close()
}
