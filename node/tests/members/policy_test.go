package members

import (
	"context"
	"encoding/base64"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// Both sides of a split admit the last instance that max-instances allows. After the split the later one stops serving
// and its devices move to the others, until the limit is raised. Lowering the limit stops no gateway.
func TestMaxInstancesAcrossASplit(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestMaxInstancesCountsRunningGateways")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b, c, d := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c"), w.Gateway(4, "d")
		a.Start()
		time.Sleep(300 * time.Millisecond)
		b.Start()
		w.WaitReady(6*time.Second, a, b)
		nodetest.Set(t, a, model.SettingMaxInstances, "3")
		time.Sleep(time.Second)

		half := func(g ...*nodetest.Gateway) (side []netip.Addr) {
			for _, g := range g {
				side = append(side, g.Addr)
			}
			return side
		}
		w.Split(half(a, c), half(b, d))
		time.Sleep(3 * time.Second)
		first, second := mintToken(t, a, api.NewJoinToken{}), mintToken(t, b, api.NewJoinToken{})
		c.Start(func(cfg *node.Config) { cfg.Key, cfg.Token = nil, &first })
		w.WaitReady(10*time.Second, a, c)
		d.Start(func(cfg *node.Config) { cfg.Key, cfg.Token = nil, &second })
		w.WaitReady(10*time.Second, b, d)
		x := w.Device(1, "x", d, d)
		if !x.Ping(nodetest.Inner, 5*time.Second) {
			t.Fatal("no reply in a half")
		}
		w.Unsplit(half(a, c), half(b, d))
		took := w.Wait("the later one stops", 20*time.Second, func() bool {
			return !nodetest.Status(t, d).Ready && nodetest.Status(t, d).Gateways == 4
		})
		t.Log("the later one stopped", took, "after the split was healed")
		if s := nodetest.Status(t, d); !strings.Contains(s.NotReady, "max-instances") || s.State != "unavailable" || s.Reason != s.NotReady {
			t.Errorf("says of itself: %q, %s: %q", s.NotReady, s.State, s.Reason)
		}
		w.Wait("its device is elsewhere", 10*time.Second, func() bool {
			g := x.At(t, a, b, c, d)
			return g != nil && g != d
		})
		if !x.Ping(nodetest.Inner, time.Second) {
			t.Error("the device has no reply where it went")
		}
		for _, g := range []*nodetest.Gateway{a, b, c} {
			if !nodetest.Status(t, g).Ready {
				t.Errorf("%s serves no more", g.Name)
			}
		}

		// It is still a member after a restart, and serves once the limit allows it.
		d.Stop()
		d.Start()
		w.Wait("back", 10*time.Second, func() bool { s, err := d.Status(t.Context()); return err == nil && s.Gateways == 4 })
		if nodetest.Status(t, d).Ready {
			t.Error("serves after a restart")
		}
		e := w.Gateway(5, "e")
		if err := failure(w, e); !strings.Contains(err.Error(), "max-instances is reached: 4 of 3") {
			t.Errorf("a fifth: %v", err)
		}
		nodetest.Set(t, b, model.SettingMaxInstances, "4")
		w.Wait("it may serve", 5*time.Second, func() bool { return nodetest.Status(t, d).Ready })
		nodetest.Set(t, b, model.SettingMaxInstances, "1")
		time.Sleep(5 * time.Second)
		for _, g := range []*nodetest.Gateway{a, b, c} {
			if !nodetest.Status(t, g).Ready {
				t.Errorf("lowering the number stopped %s", g.Name)
			}
		}
	})
}

// The join rules apply to newcomers that have the key, too, but not to members.
func TestJoinRules(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b, c := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")
		a.Start()
		w.WaitReady(6*time.Second, a)
		refused := func(what, why string) {
			t.Helper()
			if err := failure(w, c); !strings.Contains(err.Error(), why) {
				t.Errorf("%s: %v", what, err)
			}
		}
		b.Start()
		w.WaitReady(6*time.Second, a, b)
		nodetest.Set(t, a, model.SettingJoins, "off")
		refused("joins off", "joins are switched off")
		nodetest.Set(t, b, model.SettingJoins, "on")
		nodetest.Set(t, b, model.SettingJoinHosts, "192.0.2.0/24, 198.51.100.1")
		refused("from elsewhere", "joins from "+c.Addr.String()+" are not allowed")
		b.Stop()
		b.Start()
		w.WaitReady(6*time.Second, a, b)
		w.Names.Store("new.example.org", b.Addr)
		nodetest.Set(t, b, model.SettingJoinHosts, "new.example.org, unknown.example.org")
		refused("a name of another host", "are not allowed; a name in join-hosts does not resolve")
		nodetest.Set(t, b, model.SettingJoinHosts, c.Addr.String())
		c.Skew(-2 * time.Hour)
		refused("a clock that is slow", "the clocks differ by 2h0m0s")
		c.Skew(0)
		c.Start()
		w.WaitReady(6*time.Second, a, b, c)
		d := w.Gateway(4, "d")
		w.Names.Store("new.example.org", d.Addr)
		nodetest.Set(t, b, model.SettingJoinHosts, "unknown.example.org, new.example.org")
		d.Start()
		w.WaitReady(6*time.Second, a, b, c, d)
	})
}

// A gateway that is reset moves its devices to the others first. They do not report it as missing, and its old data is
// kept.
func TestReset(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b, c := nodetest.Three(t, w)
		d := w.Device(1, "d", a, c)
		if !d.Ping(nodetest.Inner, 5*time.Second) {
			t.Fatal("no reply")
		}
		at := d.At(t, a, b, c)
		if at == nil {
			t.Fatal("the device is nowhere")
		}
		if _, err := at.API().Trust.ResetGateway(t.Context(), api.Reset{}); err == nil ||
			!strings.Contains(err.Error(), "2 other gateways") {
			t.Errorf("without force: %v", err)
		}
		was := nodetest.Status(t, at).ID
		done, err := at.API().Trust.ResetGateway(t.Context(), api.Reset{Force: true})
		if err != nil || done.Moved != 1 || done.Left != 0 || done.Notified != 2 {
			t.Fatalf("%+v, %v", done, err)
		}
		if !d.Ping(nodetest.Inner, time.Second) {
			t.Error("the device has no reply after that")
		}
		if err := at.Failure(10 * time.Second); !strings.Contains(err.Error(), membership.ErrLeft.Error()) {
			t.Errorf("ended with %v", err)
		}
		rest := []*nodetest.Gateway{a, b, c}
		for i, g := range rest {
			if g == at {
				rest = append(rest[:i:i], rest[i+1:]...)
				break
			}
		}
		for _, g := range rest {
			list, err := g.API().Gateways.ListGateways(t.Context())
			for _, x := range list {
				if x.ID == was && x.State != api.Left {
					t.Errorf("%s sees it as %s", g.Name, x.State)
				}
			}
			if err != nil || len(list) != 3 {
				t.Errorf("%d gateways, %v", len(list), err)
			}
		}
		at.Start() // by the key, on the LAN, as another gateway
		w.WaitReady(6*time.Second, a, b, c)
		if nodetest.Status(t, at).ID == was {
			t.Error("it is the same gateway")
		}
	})
}

// A gateway refuses changes from the moment its reset is recorded, so no acknowledged change is lost with it.
func TestResetTakesNoChanges(t *testing.T) {
	testenv.SkipUnlessLong(t, "it adds a device every millisecond of a reset")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b, c := nodetest.Three(t, w)
		stop, taken := make(chan struct{}), make(chan []string)
		var refusals []error
		go func() {
			var names []string
			for i := 0; ; i++ {
				select {
				case <-stop:
					taken <- names
					return
				case <-time.After(time.Millisecond):
				}
				name := fmt.Sprintf("d%d", i)
				_, public := vpntest.NewKey()
				_, err := c.API().Fleet.AddDevice(context.Background(), api.NewDevice{
					Name:      name,
					PublicKey: base64.StdEncoding.EncodeToString(public[:]),
				})
				if err == nil {
					names = append(names, name)
				} else {
					refusals = append(refusals, err)
				}
			}
		}()
		time.Sleep(50 * time.Millisecond)
		if _, err := c.API().Trust.ResetGateway(t.Context(), api.Reset{Force: true}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
		close(stop)
		names := <-taken
		if err := c.Failure(10 * time.Second); !strings.Contains(err.Error(), membership.ErrLeft.Error()) {
			t.Errorf("ended with %v", err)
		}
		have := map[string]bool{}
		for _, g := range []*nodetest.Gateway{a, b} {
			list, err := g.API().Fleet.ListDevices(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			clear(have)
			for _, d := range list {
				have[d.Name] = true
			}
			for _, name := range names {
				if !have[name] {
					t.Errorf("%s lacks %s, which was acknowledged", g.Name, name)
				}
			}
		}
		if len(names) < 10 || len(refusals) < 10 || !strings.Contains(refusals[0].Error(), "refuses changes") {
			t.Errorf("%d taken, %d refused: %v", len(names), len(refusals), refusals[:min(1, len(refusals))])
		}
	})
}
