//go:build lab

package lab_test

import (
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabRuleExpiry lets a rule expire under the kernel's TCP and UDP flows, while the opposite direction stays allowed.
func TestLabRuleExpiry(t *testing.T) {
	for _, flags := range []string{"--dataplane=tun", "--dataplane=userspace", "--flow-offload"} {
		t.Run(strings.TrimPrefix(flags, "--"), func(t *testing.T) {
			lab := newLab(t)
			g, host := lab.Gateway("gw1"), lab.Host("host")
			c := gatewayWithClient(t, lab, g, flags)
			g.CLI("rule", "allow", "--from", host.LAN.String(), "--to", "devices")
			g.CLI("rule", "default", "--networks", "deny", "--yes")
			end := time.Now().Add(6 * time.Second).Truncate(time.Second)
			g.CLI("rule", "allow", "--from", "devices", "--to", host.LAN.String(), "--expires", end.Format(time.RFC3339))
			busy, err := host.ServeConnections().Open(c.Node, host.LAN, labtest.Busy, time.Second)
			if err != nil {
				t.Fatal(err)
			}
			defer busy.Close()
			pings := c.PingUDP(host.EchoUDP(), 5*time.Millisecond)
			if flags == "--flow-offload" {
				waitOffloaded(lab, countsOf(t, g))
			}
			lost := func() string { return labtest.Check([]*labtest.Connection{busy}, time.Second)[0].Lost }
			lab.Must(lost() == "", "the connection works before the expiry")

			lab.Observe(time.Until(end) + time.Second)
			lab.Must(lost() != "", "the connection carries nothing a second after the expiry")
			replies := pings.Stop().Replies
			last := replies[len(replies)-1].At.Sub(end)
			lab.Must(last.Abs() < time.Second, "the last UDP reply comes within 1 s of the expiry: %v", last)
			lab.Must(strings.Contains(g.CLI("rule", "list"), "expired"), "the list marks the rule")
		})
	}
}
