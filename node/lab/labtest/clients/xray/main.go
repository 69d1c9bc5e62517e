// Xray is Xray-core with one UDP inbound and its WireGuard outbound. It leaves out the other protocols, which take
// minutes to compile.
//
//	xray FILE TARGET
//
// FILE is the outbound's DeviceConfig as JSON. Datagrams to TARGET's port at 127.0.0.1 go through the tunnel to TARGET.
package main

import (
	"fmt"
	"log"
	"net/netip"
	"os"

	"github.com/xtls/xray-core/app/dispatcher"
	"github.com/xtls/xray-core/app/proxyman"
	_ "github.com/xtls/xray-core/app/proxyman/inbound"
	_ "github.com/xtls/xray-core/app/proxyman/outbound"
	"github.com/xtls/xray-core/common/net"
	"github.com/xtls/xray-core/common/serial"
	"github.com/xtls/xray-core/core"
	"github.com/xtls/xray-core/proxy/dokodemo"
	"github.com/xtls/xray-core/proxy/wireguard"
	"google.golang.org/protobuf/encoding/protojson"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: xray FILE TARGET")
	}
	if err := start(os.Args[1], netip.MustParseAddrPort(os.Args[2])); err != nil {
		log.Fatal(err)
	}
	log.Print("xray ready")
	select {}
}

func start(file string, target netip.AddrPort) error {
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	var tunnel wireguard.DeviceConfig
	if err := protojson.Unmarshal(text, &tunnel); err != nil {
		return fmt.Errorf("parse %s: %w", file, err)
	}
	xray, err := core.New(&core.Config{
		App: []*serial.TypedMessage{
			serial.ToTypedMessage(&dispatcher.Config{}),
			serial.ToTypedMessage(&proxyman.InboundConfig{}),
			serial.ToTypedMessage(&proxyman.OutboundConfig{}),
		},
		Inbound: []*core.InboundHandlerConfig{{
			ReceiverSettings: serial.ToTypedMessage(&proxyman.ReceiverConfig{
				Listen:   net.NewIPOrDomain(net.LocalHostIP),
				PortList: &net.PortList{Range: []*net.PortRange{net.SinglePortRange(net.Port(target.Port()))}},
			}),
			ProxySettings: serial.ToTypedMessage(&dokodemo.Config{
				Address:  net.NewIPOrDomain(net.IPAddress(target.Addr().AsSlice())),
				Port:     uint32(target.Port()),
				Networks: []net.Network{net.Network_UDP},
			}),
		}},
		Outbound: []*core.OutboundHandlerConfig{{ProxySettings: serial.ToTypedMessage(&tunnel)}},
	})
	if err != nil {
		return fmt.Errorf("configure Xray: %w", err)
	}
	return xray.Start()
}
