//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/vpntest"
)

// TestLabBackupPeerCost runs two clusters of five side by side with the same 10,000 idle devices. Only one cluster's files
// name backup gateways, so the difference is what they cost.
func TestLabBackupPeerCost(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	const devices, gateways = 10_000, 5
	lab := newLab(t)
	without, with := tracedCluster(lab, "plain", gateways), tracedCluster(lab, "backup", gateways)
	fleet := make([]vpntest.IdleDevice, devices)
	enrolIdle(t, fleet, without, true)
	enrolIdle(t, fleet, with, false)

	ctx, stop := context.WithCancel(t.Context())
	var running errgroup.Group
	var answered atomic.Int64
	host := lab.Node("fleet", labtest.Internet, 200)
	sockets := make([]*net.UDPConn, devices)
	for i := range sockets {
		sockets[i] = host.ListenUDP(netip.AddrPortFrom(host.Addr, 0))
	}
	start := time.Now()
	for i, d := range fleet {
		running.Go(func() error {
			return d.Run(ctx, sockets[i], start.Add(vpntest.IdleRekey*time.Duration(i)/devices), &answered)
		})
	}
	lab.Observe(vpntest.IdleRekey + vpntest.IdleKeepalive)
	cpuWithout, _ := meanUsage(without)
	cpuWith, _ := meanUsage(with)
	answered.Store(0)
	lab.Observe(vpntest.IdleRekey)
	laterWithout, heapWithout := meanUsage(without)
	laterWith, heapWith := meanUsage(with)
	if got, want := answered.Load(), int64(devices*(2+3)); got < want*99/100 {
		t.Errorf("%d handshakes were answered, want %d", got, want)
	}
	stop()
	if err := running.Wait(); err != nil {
		t.Fatal(err)
	}
	base := 100 * float64(laterWithout-cpuWithout) / float64(vpntest.IdleRekey)
	total := 100 * float64(laterWith-cpuWith) / float64(vpntest.IdleRekey)
	lab.Report(total-base <= 3, "backup gateways cost %.2f %% of a core (%.2f %% with, %.2f %% without), at most 3 %%", total-base, total, base)
	bytes := (heapWith - heapWithout) / devices
	lab.Measure(bytes <= 1000, "backup gateways cost %d bytes of heap per device and gateway, at most 1000", bytes)
}

func tracedCluster(lab *labtest.Lab, name string, n int) (gws []*labtest.Gateway) {
	for i := range n {
		g := lab.Gateway(fmt.Sprint(name, i+1))
		flags := []string{"--name", g.Name, "--public", g.Public().String(), "--capacity", "10000"}
		if i > 0 {
			flags = append(flags, "--key", gws[0].Key(), "--join", gws[0].Addr.String())
		}
		g.TraceHeap()
		g.Start(flags...)
		g.WaitReady()
		gws = append(gws, g)
	}
	waitOneCluster(lab, gws)
	return gws
}

func meanUsage(gws []*labtest.Gateway) (cpu time.Duration, heap int) {
	for _, g := range gws {
		cpu += g.Process.Usage().CPU
		heap += g.LiveHeap()
	}
	return cpu / time.Duration(len(gws)), heap / len(gws)
}

// enrolIdle adds the devices to a cluster, with each gateway as the endpoint in turn, and gives them the peers of their files.
func enrolIdle(t *testing.T, fleet []vpntest.IdleDevice, gws []*labtest.Gateway, noBackups bool) {
	t.Helper()
	client := rpc.NewClient(gws[0].Socket())
	var adding errgroup.Group
	adding.SetLimit(16)
	for i := range fleet {
		adding.Go(func() error {
			private, public := vpntest.NewKey()
			file, err := api.AddDevice.Call(t.Context(), client, "", api.NewDevice{
				Name:           fmt.Sprint("device", i),
				PublicKey:      model.KeyString(public),
				NoPresharedKey: true,
				File:           api.FileOptions{NoBackups: &noBackups, Endpoint: new(gws[i%len(gws)].Public().String())},
			})
			if err != nil {
				return err
			}
			for _, peer := range append(file.Backups, api.BackupGateway{PublicKey: file.PublicKey, Endpoint: file.Endpoint}) {
				if err := fleet[i].AddPeer(private, peer.PublicKey, peer.Endpoint); err != nil {
					return err
				}
			}
			return nil
		})
	}
	if err := adding.Wait(); err != nil {
		t.Fatal(err)
	}
}
