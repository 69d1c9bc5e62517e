//go:build lab

package packaging_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/lab/labtest"
)

// TestDebianClientUnit starts a unit that is ordered after the client's, as on docs/client.md.
func TestDebianClientUnit(t *testing.T) {
	lab := debianLab(t)
	gateway, server := lab.Gateway("gw1"), lab.Host("server")
	server.ServeDNS(server.LAN, labtest.NoSuchName) // a full tunnel works only with a resolver
	gateway.NameServers(server.LAN.String(), "")
	gateway.Start("--name", "gw1", "--public", gateway.Public().String())
	device := bootDebian(t, lab, "device", labtest.Internet, 50)
	gateway.WaitReady()
	unit, err := os.ReadFile("systemd/gatemesh-connect.service")
	if err != nil {
		t.Fatal(err)
	}
	bashIn(t, ".", `cp "$1" "$2"`, gateway.Program(), filepath.Join(device.home(), "gatemesh"))
	device.root(`printf '#!/bin/sh\nexec gatemesh connect "$@"\n' >/usr/bin/gatemesh-connect; chmod +x /usr/bin/gatemesh-connect
		mv gatemesh /usr/bin
		echo "$1" >/etc/systemd/system/gatemesh-connect.service; echo "GATEMESH_ENROL_KEY=$2" >/etc/default/gatemesh-connect
		systemctl daemon-reload`, string(unit), strings.TrimSpace(gateway.CLI("enrol-key", "create")))

	// runDependent stops the client, and runs a command as a unit that wants the client.
	runDependent := func(command string) (time.Duration, error) {
		began := time.Now()
		_, err := device.try("root", `systemctl stop gatemesh-connect
			systemd-run --wait -p After=gatemesh-connect.service -p Wants=gatemesh-connect.service bash -c "$1"`, command)
		return time.Since(began), err
	}
	connect := fmt.Sprintf("gatemesh-connect status && timeout 5 bash -c ': </dev/tcp/%v/%d'", server.LAN, labtest.EchoPort)

	for _, when := range []string{"with the enrolment", "at a later start"} {
		device.Loss(100, 100)
		var took time.Duration
		var dependent errgroup.Group
		dependent.Go(func() (err error) {
			took, err = runDependent(connect)
			return err
		})
		lab.Observe(3 * time.Second) // the network comes late
		device.Loss(0, 0)
		err := dependent.Wait()
		lab.Must(err == nil, "%s the dependent unit reaches the server, after %v: %v", when, labtest.Round(took), err)
	}

	device.Loss(100, 100)
	took, err := runDependent("systemctl is-active gatemesh-connect && ! gatemesh-connect status")
	lab.Must(err == nil, "without a network the dependent unit starts after %v, and the client runs: %v", labtest.Round(took), err)
	device.Loss(0, 0)
	awaitTCP(lab, device.Node, server)
	restarts := strings.TrimSpace(device.root("systemctl show --value --property=NRestarts gatemesh-connect"))
	lab.Must(restarts == "0", "systemd never restarts the client: %s restarts", restarts)
}
