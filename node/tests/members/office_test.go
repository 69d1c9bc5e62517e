package members

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// Two offices that reach only the gateways on the internet are no problem, and print files with public addresses.
func TestOffices(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "two beside two public gateways", 0, 0, func(f *nodetest.Fleet) {
		for i, name := range []string{"a", "b", "berlin", "paris"} {
			f.Gateways = append(f.Gateways, f.Gateway(i+1, name))
		}
		a, b, berlin, paris := f.Gateways[0], f.Gateways[1], f.Gateways[2], f.Gateways[3]
		a.Addr = netip.MustParseAddr("198.18.0.1")
		b.Addr = netip.MustParseAddr("198.18.0.2")
		f.CutOneWay(nodetest.Addrs(berlin.Addr), nodetest.Addrs(paris.Addr))
		f.CutOneWay(nodetest.Addrs(paris.Addr), nodetest.Addrs(berlin.Addr))
		a.Start()
		f.WaitReady(15*time.Second, a)
		for _, g := range f.Gateways[1:] {
			g.Start(func(c *node.Config) { c.Join = a.Addr.String() })
		}
		f.WaitReady(30*time.Second, f.Gateways...)
		time.Sleep(15 * time.Second)
		overview := f.Overview(berlin)
		if len(overview.Problems) > 0 {
			f.T.Errorf("the overview has the problems %+v, want none", overview.Problems)
		}
		if !overview.CanLoseOne {
			f.T.Errorf("no gateway may fail, because %s", overview.Because)
		}
		_, file := f.EnrolWith(berlin, "phone", api.FileOptions{For: new("android")})
		if len(file.Backups) != 2 {
			f.T.Errorf("the phone's backups are %+v, want a and b", file.Backups)
		}

		f.Split(nodetest.Addrs(berlin.Addr), nodetest.Addrs(b.Addr))
		f.Wait("a warning of the relay to a public gateway", 15*time.Second, func() bool {
			return f.ProblemNamed(berlin, "gateway-relayed") != ""
		})
	})
}
