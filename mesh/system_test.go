package mesh_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// await waits in real time until f returns true. The test fails after 30 seconds.
func await(t *testing.T, what string, f func() bool) {
	t.Helper()
	for end := time.Now().Add(30 * time.Second); !f(); {
		if time.Now().After(end) {
			t.Fatalf("not within 30 s: %s", what)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// onLoopback runs a mesh on a port of the loopback interface.
func onLoopback(t *testing.T, name string) (*mesh.Mesh, *history) {
	t.Helper()
	h := newHistory(name)
	m, err := mesh.New(mesh.Config{
		Key: key(name), Name: name, Cluster: [16]byte{1}, GossipKey: [32]byte{2},
		Secrets:   keys([32]byte{3}),
		Accept:    func(context.Context, mesh.Newcomer) ([]byte, error) { return []byte("hi"), nil },
		Listen:    "127.0.0.1:0",
		States:    map[string]mesh.State{"config": h},
		Heartbeat: func() []byte { return []byte("load of " + name) },
		Log:       testLog(name),
	})
	if err != nil {
		t.Fatal(err)
	}
	m.Handle("echo", func(_ context.Context, _ gateway.ID, p []byte) ([]byte, error) { return p, nil })
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := m.Run(t.Context()); err != nil {
			t.Errorf("Run() = %v, want nil", err)
		}
	})
	t.Cleanup(func() {
		if err := m.Close(); err != nil {
			t.Errorf("Close() = %v, want nil", err)
		}
		wg.Wait()
	})
	return m, h
}

// Real sockets, TLS and serf; no goroutine is left behind.
func TestSystemNetwork(t *testing.T) {
	ignore := goleak.IgnoreCurrent()
	t.Cleanup(func() { goleak.VerifyNone(t, ignore) })
	a, ha := onLoopback(t, "a")
	b, hb := onLoopback(t, "b")
	c, hc := onLoopback(t, "c")
	b.Connect([]netip.AddrPort{a.Addr()})
	c.Connect([]netip.AddrPort{a.Addr()})
	all := []*mesh.Mesh{a, b, c}
	await(t, "meshed", func() bool {
		for _, m := range all {
			n := 0
			for _, o := range m.Members() {
				if o.Synced && o.Status == mesh.Alive && len(o.Heartbeat) > 0 && o.RTT > 0 {
					n++
				}
			}
			if n != 2 {
				return false
			}
		}
		return true
	})
	ha.add([]byte("x"))
	hb.add([]byte("y"))
	await(t, "replicated", func() bool { return hc.total() == 2 && equal(ha, hb, hc) })
	if p, err := a.Call(t.Context(), c.ID(), "echo", []byte("z")); err != nil || string(p) != "z" {
		t.Errorf("Call(echo) = %q, %v, want %q", p, err, "z")
	}

	d := newHistory("d")
	data, local, err := mesh.Join(t.Context(), mesh.JoinConfig{
		Key: key("d"), Credential: mesh.Credential{Secret: [32]byte{3}}, Name: "d", State: d,
	}, b.Addr())
	if err != nil || string(data) != "hi" {
		t.Errorf("Join() = %q, %v, want %q", data, err, "hi")
	}
	if want := netip.MustParseAddr("127.0.0.1"); local != want {
		t.Errorf("Join() returns the local address %v, want %v", local, want)
	}
	if !equal(d, ha) {
		t.Errorf("the newcomer has %d entries, want the members' %d", d.total(), ha.total())
	}
	_, _, err = mesh.Join(t.Context(), mesh.JoinConfig{
		Key: key("d"), Credential: mesh.Credential{Secret: [32]byte{4}},
		State: d,
	}, b.Addr())
	if !errors.Is(err, mesh.ErrWrongKey) {
		t.Errorf("Join(a wrong key) = %v, want ErrWrongKey", err)
	}

	if err := b.Close(); err != nil {
		t.Error(err)
	}
	await(t, "failed", func() bool {
		for _, o := range a.Members() {
			if o.ID == b.ID() {
				return o.Status == mesh.Failed
			}
		}
		return false
	})
	// If the port is taken, the error says so.
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	_, err = mesh.New(mesh.Config{Key: key("e"), Listen: taken.Addr().String()})
	wantPortError(t, err, "tcp", taken.Addr().String())
}

func TestSystemSource(t *testing.T) {
	if s := mesh.System.Source(netip.MustParseAddr("127.0.0.1")); s != netip.MustParseAddr("127.0.0.1") {
		t.Errorf("Source(127.0.0.1) = %v, want 127.0.0.1", s)
	}
	for _, p := range mesh.System.Addrs() {
		if a := p.Addr(); !mesh.System.Local(a) || a.IsLoopback() {
			t.Errorf("Addrs() lists %v, want only addresses of this host other than loopback", a)
		}
	}
}
