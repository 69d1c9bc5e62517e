package tuntest

import (
	"context"
	"encoding/hex"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	wgtun "golang.zx2c4.com/wireguard/tun"
	"golang.zx2c4.com/wireguard/tun/netstack"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// StockDevice is an unmodified wireguard-go client that is connected to a vpn.Engine over loopback.
type StockDevice struct {
	*device.Device
	client *netstack.Net
	engine *vpn.Engine
	done   chan error // gets the result of Engine.Run
	cancel context.CancelFunc
}

// NewStockDevice starts an Engine on the data plane's TUN dev, and one client with the given tunnel addresses.
func NewStockDevice(t *testing.T, dev wgtun.Device, addresses ...netip.Addr) *StockDevice {
	t.Helper()
	gatewayPrivate, gatewayPublic := vpntest.NewKey()
	devicePrivate, devicePublic := vpntest.NewKey()
	known := vpn.Device{Key: devicePublic}
	for _, a := range addresses {
		known.Addresses = append(known.Addresses, netip.PrefixFrom(a, a.BitLen()))
	}
	e, err := vpn.New(vpn.Config{
		PrivateKey: gatewayPrivate,
		TUN:        dev,
		Lookup:     func(k vpn.Key) (vpn.Device, bool) { return known, k == known.Key },
	})
	if err != nil {
		t.Fatal(err)
	}
	e.SetSendDeadline(time.Now().Add(time.Hour))
	d := &StockDevice{engine: e, done: make(chan error, 1)}
	ctx, cancel := context.WithCancel(context.Background())
	d.cancel = cancel
	go func() { d.done <- e.Run(ctx) }()

	var inner wgtun.Device
	if inner, d.client, err = netstack.CreateNetTUN(addresses, nil, 1420); err != nil {
		t.Fatal(err)
	}
	bind := struct{ conn.Bind }{conn.NewStdNetBind()} // see vpntest.NewClient
	d.Device = device.NewDevice(inner, bind, device.NewLogger(device.LogLevelSilent, ""))
	if err := d.IpcSet(fmt.Sprintf(
		"private_key=%s\npublic_key=%s\nendpoint=127.0.0.1:%d\nallowed_ip=0.0.0.0/0\nallowed_ip=::/0\n",
		hex.EncodeToString(devicePrivate[:]), hex.EncodeToString(gatewayPublic[:]), e.Port(),
	)); err != nil {
		t.Fatal(err)
	}
	if err := d.Up(); err != nil {
		t.Fatal(err)
	}
	return d
}

// Stop closes the client, the Engine and the Engine's TUN.
func (d *StockDevice) Stop() error {
	d.Device.Close()
	d.cancel()
	<-d.done
	return d.engine.Close()
}

// Dial connects from the device, and gives up after 20 s.
func (d *StockDevice) Dial(to netip.AddrPort) (*gonet.TCPConn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	return d.client.DialContextTCPAddrPort(ctx, to)
}
