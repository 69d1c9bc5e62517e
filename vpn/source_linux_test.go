package vpn

import (
	"context"
	"net/netip"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/vpntest"
)

// A host with several addresses answers from the one that the device has sent to. Otherwise the device would roam.
func TestAnswersLeaveFromWhereTheyWereAsked(t *testing.T) {
	testenv.NeedSourceAddresses(t)
	inner := netip.MustParseAddr("10.255.0.1")
	far := netip.MustParseAddr("10.0.0.2")
	private, public := vpntest.NewKey()
	device, key := vpntest.NewKey()
	e, err := New(Config{
		PrivateKey: private,
		TUN:        vpntest.NewEchoTUN(0, inner),
		Lookup:     func(k Key) (Device, bool) { return Device{Key: key, Addresses: only(far)}, k == key },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { e.Close() })
	e.SetSendDeadline(time.Now().Add(time.Hour))
	done := make(chan error, 1)
	go func() { done <- e.Run(context.Background()) }()
	asked := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.2"), e.Port())
	c := vpntest.NewClient(t, vpntest.ClientConfig{
		Bind:       conn.NewStdNetBind(),
		PrivateKey: device,
		PeerKey:    public,
		Endpoint:   asked,
		Addresses:  []netip.Addr{far},
	})
	for range 3 {
		if !c.Ping(inner, 10*time.Second) {
			t.Fatalf("no reply from %v", inner)
		}
	}
	if at := c.Peer(t).Endpoint; at != asked {
		t.Errorf("the device sends to %v, want still %v", at, asked)
	}
	if err := e.Close(); err != nil {
		t.Error(err)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}
