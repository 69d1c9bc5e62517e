//go:build lab

package lab_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabTotalLoss loses all three gateways with their data. One is restored on its host, and two new gateways replace the
// exits. 40 running clients, half of them behind routers, reach their server again with no file changed.
// Only a client that sends to an address that is lost for good has its tunnel restarted.
func TestLabTotalLoss(t *testing.T) {
	for name, sameHosts := range map[string]bool{"at the same addresses": true, "at other addresses": false} {
		t.Run(name, func(t *testing.T) {
			patient(t)
			testTotalLoss(t, sameHosts)
		})
	}
}

func testTotalLoss(t *testing.T, sameHosts bool) {
	lab := newLab(t)
	server := lab.Host("server").LAN
	lost := []*labtest.Gateway{
		lab.Node("gw1", labtest.Internet, 10).Gateway("gw1", 0), lab.Gateway("gw2"), lab.Gateway("gw3"),
	}
	startCluster(lab, lost, func(g *labtest.Gateway) []string { return []string{"--name", g.Name} })
	lost[0].CLI("network", "add", "servers", server.String()+"/32", "--via", "gw2,gw3", "--probe", server.String())
	c := &crowd{lab: lab, target: server}
	var homes []*labtest.Home
	issuer := func(device int) *labtest.Gateway { // a file's endpoint must be an address that returns
		if sameHosts {
			const devicesInARow = 12 // so that each gateway issues files for several kinds of router
			return lost[device/devicesInARow%len(lost)]
		}
		return lost[0]
	}
	for i := range 40 {
		name := fmt.Sprint("device", i+1)
		router := labtest.NoRouter
		if i%2 == 0 {
			router = labtest.Routers[1+i/2%(len(labtest.Routers)-1)]
		}
		homes = append(homes, lab.Home(name, router))
		c.devices = append(c.devices, homes[i].Device(issuer(i).AddDevice(name)))
	}
	waitEnrolled(lab, lost)
	c.up(t, 4*time.Second, 500*time.Millisecond)
	lab.Observe(6 * time.Second) // the second handshake of some stock clients

	// A backup is made, and all gateways are lost.
	backup := filepath.Join(t.TempDir(), "backup")
	passphrase := filepath.Join(t.TempDir(), "passphrase")
	if err := os.WriteFile(passphrase, []byte("a passphrase for the lab"), 0o600); err != nil {
		t.Fatal(err)
	}
	lost[2].CLI("backup", "--passphrase", "file:"+passphrase, backup)
	serving, _ := c.servingGateways(t, lost)
	for _, g := range lost {
		g.Kill()
	}
	lab.Observe(35 * time.Second) // routers forget unused flows

	// The first gateway is restored, and two new gateways replace the others.
	gws := []*labtest.Gateway{lost[0].Node.Gateway("new1", 0)}
	for i, g := range lost[1:] {
		if name := fmt.Sprint("new", i+2); sameHosts {
			gws = append(gws, g.Node.Gateway(name, 0))
		} else {
			g.Loss(100, 100)
			gws = append(gws, lab.Gateway(name))
		}
	}
	gws[0].Run(gws[0].Program(), "restore", "--as", "gw1", "--data", gws[0].Data, "--passphrase", "file:"+passphrase, backup)
	began := time.Now()
	replaces := map[*labtest.Gateway][]string{gws[1]: {"--replace", "gw2"}, gws[2]: {"--replace", "gw3"}}
	startCluster(lab, gws, func(g *labtest.Gateway) []string { return replaces[g] })
	for i, d := range c.devices {
		if sameHosts || d.Endpoint().Addr() == lost[0].Addr {
			continue
		}
		c.pingers[i].Stop()
		d.Down()
		if err := d.Up(); err != nil {
			t.Fatal(err)
		}
		c.pingers[i] = d.Ping(server, 500*time.Millisecond)
	}

	var took labtest.Durations
	for i, p := range c.pingers {
		device := fmt.Sprintf("device%d (%s, file of %s, was at %s)", i+1, homes[i].Router, issuer(i).Name, lost[serving[i]].Name)
		if !lab.Within(time.Until(began.Add(recoverLimit)), func() bool { return p.Answered(began) > 0 }) {
			t.Logf("%s stays away", device)
			continue
		}
		at, _ := p.Log().FirstAfter(began)
		took = append(took, at.Sub(began))
		if at.Sub(began) > 20*time.Second {
			t.Logf("%s took %v", device, labtest.Round(at.Sub(began)))
		}
	}
	c.stop()
	lab.Must(len(took) == len(c.devices), "all %d clients reach their server again: %d", len(c.devices), len(took))
	lab.Measure(took.P(1) <= 30*time.Second, "within 30 s of the restored gateway's start: %v", took)
}

// startCluster starts the first gateway, and has the others join it. Each gateway gets its own flags.
func startCluster(lab *labtest.Lab, gws []*labtest.Gateway, flags func(*labtest.Gateway) []string) {
	gws[0].Start(flags(gws[0])...)
	gws[0].WaitReady()
	for _, g := range gws[1:] {
		g.Start(append(flags(g), "--key", gws[0].Key(), "--join", gws[0].Addr.String())...)
	}
	waitOneCluster(lab, gws)
}
