package vpn_test

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

var proxyID, servingID = vpn.PartnerID{1}, vpn.PartnerID{2}

// proxyAndServing starts two gateways, of which the first passes every initiation to the second, with a channel.
func (w *world) proxyAndServing() (proxy, serving *gateway) {
	serving = w.gateway("192.0.2.2")
	proxy = w.gateway("192.0.2.1", func(cfg *vpn.Config) {
		cfg.Steer = func(k vpn.Key, from vpn.Route, initiation []byte) bool {
			number, err := proxy.OpenChannel(vpn.Channel{Device: k, Addr: from.Addr, Partner: servingID, AtProxy: true}, 0)
			if err == nil {
				_, err = serving.OpenChannel(vpn.Channel{Device: k, Addr: from.Addr, Partner: proxyID}, number)
			}
			if err != nil {
				w.t.Error(err)
			}
			serving.Inject(k, initiation, vpn.Route{Addr: from.Addr, Proxy: proxyID, Direct: from.Addr})
			return false
		}
	})
	proxy.Probe(servingID, serving.addr, netip.Addr{})
	time.Sleep(10 * time.Millisecond)
	if proxy.Reaches(servingID) {
		w.t.Error("the probe of a stranger was answered")
	}
	serving.Probe(proxyID, proxy.addr, netip.Addr{})
	time.Sleep(10 * time.Millisecond)
	if !proxy.Reaches(servingID) || !serving.Reaches(proxyID) {
		w.t.Error("the gateways do not reach each other")
	}
	return proxy, serving
}

// A device that roams goes straight to the gateway that responds. Other devices are served through the gateway that they dial.
func TestProxy(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		proxy, serving := w.proxyAndServing()
		for i, kind := range []struct {
			name   string
			client vpntest.ClientConfig
			within time.Duration
			via    vpn.PartnerID
		}{
			{"roams", vpntest.ClientConfig{}, 10 * time.Millisecond, vpn.PartnerID{}},
			{"fixed endpoint", vpntest.ClientConfig{Roaming: vpntest.FixedEndpoint}, 10 * time.Millisecond, proxyID},
			{"connected socket", vpntest.ClientConfig{Roaming: vpntest.ConnectedSocket}, 110 * time.Millisecond, proxyID},
		} {
			c := w.client(i+1, proxy.addr, func(cfg *vpntest.ClientConfig, _ *vpn.Device) { cfg.Roaming = kind.client.Roaming })
			if !c.Ping(inner4, kind.within) {
				t.Fatalf("%s: no reply within %v", kind.name, kind.within)
			}
			time.Sleep(time.Second)
			serving.Initiate(c.key, vpn.Route{Addr: c.addr, Proxy: proxyID, Direct: c.addr})
			time.Sleep(time.Second)
			c.ping(t)
			confirmed := serving.happened(vpn.Confirmed)[2*i:]
			if len(confirmed) != 2 {
				t.Fatalf("%s: the confirmed handshakes are %+v, want one of each side", kind.name, confirmed)
			}
			for _, event := range confirmed {
				if event.Proxy != kind.via {
					t.Errorf("%s: a handshake has the proxy %v, want %v", kind.name, event.Proxy, kind.via)
				}
			}
			if got := confirmed[1].Endpoint; got != c.addr {
				t.Errorf("%s: the endpoint is %v, want %v", kind.name, got, c.addr)
			}
			if kind.via != proxyID {
				proxy.WantCounters(t, kind.name, vpn.Counters{"PassedToDevices": 0, "PassedToGateways": 0})
			}
		}
		proxy.nothingRefused(t)
	})
}

// The two ends of a channel are reviewed up to two seconds apart.
func TestServingEndOfChannelClosesLast(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		proxy, serving := w.proxyAndServing()
		w.client(1, proxy.addr, func(cfg *vpntest.ClientConfig, _ *vpn.Device) { cfg.Roaming = vpntest.FixedEndpoint }).ping(t)
		for _, step := range []struct {
			after time.Duration
			open  int
		}{{vpn.RekeyTimeout + 2*time.Second, 1}, {2 * time.Second, 0}} {
			time.Sleep(step.after)
			serving.ReviewChannels(func(vpn.Channel) bool { return false })
			if len(serving.Channels()) != step.open {
				t.Errorf("%v later: Channels = %v, want %d", step.after, serving.Channels(), step.open)
			}
		}
	})
}

func TestChannelEndsWhenUnused(t *testing.T) {
	onBothPaths(t, func(t *testing.T, w *world) {
		proxy, _ := w.proxyAndServing()
		c := w.client(1, proxy.addr, func(cfg *vpntest.ClientConfig, _ *vpn.Device) { cfg.Roaming = vpntest.FixedEndpoint })
		for _, used := range []bool{true, true, false, false} {
			c.ping(t)
			time.Sleep(3 * time.Second)
			proxy.ReviewChannels(func(vpn.Channel) bool { return used })
		}
		if c.Ping(inner4, time.Second) {
			t.Error("the unused channel still carries a ping")
		}
		if open := proxy.Channels(); len(open) > 0 {
			t.Errorf("Channels = %v, want none", open)
		}
	})
}
