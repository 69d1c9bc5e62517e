//go:build lab

package lab_test

import (
	"bytes"
	"fmt"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

var forwardedPort = netip.MustParseAddrPort("192.0.2.1:8080")

// portForwardLab has the devices of portForwardGuide, and a guest that may not reach the device web.
type portForwardLab struct {
	*labtest.Lab
	gws              []*labtest.Gateway
	web, anna, guest *labtest.Client
}

// TestLabManualPortForward runs the commands of portForwardGuide, and checks who reaches the forwarded port.
func TestLabManualPortForward(t *testing.T) {
	l := portForwardLab{Lab: newLab(t)}
	l.gws = threeGateways(t, l.Lab)
	g := l.gws[0]
	g.CLI("rule", "default", "--networks", "deny")
	l.web = l.addDevice(t, "web")
	l.anna = l.addDevice(t, "anna")
	l.guest = l.addDevice(t, "guest")
	g.CLI("rule", "allow", "--from", "guest", "--to", "gateways:tcp/8080")
	l.web.Echo(netip.MustParseAddrPort("0.0.0.0:80"))
	senders := l.web.Senders(l.web.Interface)
	var woken atomic.Bool
	l.Host("sleeper").ServeUDP(netip.MustParseAddrPort("0.0.0.0:9"), func(b []byte, _ netip.AddrPort) []byte {
		woken.Store(bytes.Count(b, []byte{2, 0, 0, 0, 0, 7}) == 16) // a Wake-on-LAN packet repeats the MAC address
		return nil
	})
	l.followPage(t, woken.Load)

	outsider := l.Node("outsider", labtest.Internet, 200)
	g.Run("ip", "route", "add", "203.0.113.7", "via", outsider.Addr.String())
	outsider.Run("ip", "address", "add", "203.0.113.7", "dev", "lo")
	outsider.Run("ip", "route", "add", "192.0.2.1", "dev", "eth0", "src", "203.0.113.7")
	_, err := outsider.Ask(forwardedPort, recoverLimit)
	l.Must(err == nil, "a host on the internet reaches the port: %v", err)
	out, err := g.TryCLI("device", "trace", "guest", forwardedPort.String())
	l.Must(strings.Contains(fmt.Sprint(out, err), "rule allow --from guest"), "the trace names the rule: %s", out)

	l.tryEachExit()
	seen := fmt.Sprint(senders())
	l.Must(strings.Contains(seen, l.anna.Config.Addresses[0].Addr().String()), "the server sees anna: %s", seen)
}

// addDevice connects a device that sends everything but WireGuard through its tunnel.
func (l portForwardLab) addDevice(t *testing.T, name string) *labtest.Client {
	c := l.Client(name, l.gws[0].AddDevice(name))
	waitEnrolled(l.Lab, l.gws)
	connect(t, l.Lab, []*labtest.Client{c})
	c.Run("wg", "set", c.Interface, "fwmark", "7")
	c.Run("ip", "route", "add", "default", "dev", c.Interface, "table", "7")
	c.Run("ip", "rule", "add", "not", "fwmark", "7", "table", "7")
	return c
}

func (l portForwardLab) followPage(t *testing.T, woken func() bool) {
	for _, step := range parseGuide(portForwardGuide.read(t)) {
		command := strings.ReplaceAll(step.command, "100.64.0.2", l.web.Config.Addresses[0].Addr().String())
		switch program, args, _ := strings.Cut(command, " "); program {
		case "sudo":
			for _, g := range l.gws {
				g.Run("sh", "-c", args)
			}
		case "gatemesh":
			t.Log(l.gws[0].CLI(strings.Fields(args)...))
			l.Observe(time.Second) // the other gateways get the change
		default:
			l.Within(recoverLimit, func() bool {
				l.anna.Run("sh", "-c", command)
				return woken()
			})
		}
	}
	l.Must(woken(), "the packet for Wake-on-LAN arrives")
}

// tryEachExit has the client's gateway, the server's gateway and a third gateway translate the packets.
func (l portForwardLab) tryEachExit() {
	g := l.gws[0]
	at := servingNames(g)
	l.Must(at["anna"] != at["web"], "different gateways serve the devices: %v", at)
	g.CLI("network", "add", "public", "192.0.2.0/24", "--via", g.Name)
	for _, exit := range l.gws {
		g.CLI("network", "set", "public", "--via", exit.Name)
		l.Eventually(recoverLimit, "anna reaches the port through "+exit.Name, func() bool {
			_, _ = exit.Try("", "conntrack", "-D", "-p", "tcp", "--dport", "8080") // fails if there is no entry
			_, err := l.anna.Ask(forwardedPort, 2*time.Second)
			return err == nil && strings.Contains(exit.Run("conntrack", "-L", "--dst-nat"), "dport=8080")
		})
		_, err := l.guest.Ask(forwardedPort, time.Second)
		l.Must(err != nil, "the guest does not reach the port through %s", exit.Name)
	}
}
