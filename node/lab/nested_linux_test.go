//go:build lab

package lab_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/node/labtest"
)

// TestLabNestedPrefixes has a branch inside a company's range, and a default route through one gateway.
func TestLabNestedPrefixes(t *testing.T) {
	lab := newLab(t)
	gws, server := threeGateways(t, lab), lab.Host("server")
	own, exit := gws[0], gws[2]
	gws[1].CLI("drain")
	exit.CLI("drain")
	own.CLI("network", "add", "egress", "0.0.0.0/0,::/0", "--via", exit.Name)
	own.CLI("network", "add", "corp", "172.16.0.0/12", "--via", gws[1].Name)
	office := lab.Client("office", own.AddDevice("office", "--networks", "172.20.0.0/16"))
	laptop := lab.Client("laptop", own.AddDevice("laptop"))
	office.Run("ip", "address", "add", "172.20.0.2/32", "dev", "lo")
	own.CLI("rule", "allow", "--from", "laptop", "--to", "network:corp")
	connect(t, lab, []*labtest.Client{office, laptop})
	reaches := func(a netip.Addr) func() bool {
		return func() bool { _, err := laptop.PingOnce(a, time.Second); return err == nil }
	}
	till := reaches(netip.MustParseAddr("172.20.0.2"))
	lab.Must(!till(), "a rule for the company's range leaves the branch closed")
	own.CLI("rule", "allow", "--from", "laptop", "--to", "office")
	lab.Eventually(recoverLimit, "the branch answers", till)

	lab.Eventually(recoverLimit, "the server answers", reaches(server.LAN))
	exit.Kill()
	lab.Eventually(recoverLimit, "the dead exit is reported", func() bool {
		return strings.Contains(own.CLI("network", "show", "egress"), "is unreachable")
	})
	lab.Must(!reaches(server.LAN)(), "no other gateway steps in")
	lab.Must(till(), "the branch still answers")
}
