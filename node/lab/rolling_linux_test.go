//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/lab/labtest"
)

// Three gateways go from the last release to this build as docs/install.md says, and one of them goes back
// before the last is updated. Connections are open throughout, and all gateways accept changes.
func TestLabRollingUpdate(t *testing.T) {
	if *lastRelease == "" {
		t.Skip("-lab.last names no earlier build")
	}
	s := newServerLAN(t)
	s.program = *lastRelease
	for range 3 {
		s.addGateway()
	}
	waitOneCluster(s.lab, s.gws)
	s.addClients()
	connections := s.open()
	defer closeAll(connections)

	acknowledged := names(s.gws[0])
	for i, step := range []struct {
		g    *labtest.Gateway
		back bool
	}{{s.gws[0], false}, {s.gws[1], false}, {s.gws[0], true}, {s.gws[0], false}, {s.gws[2], false}} {
		event := siteEvent{name: "update", happen: (*serverSite).restart}
		stop := addDevicesMeanwhile(s, fmt.Sprint("step", i))
		if step.back {
			event.name = "return to the last release"
			step.g.Use(*lastRelease)
		} else {
			step.g.Update(false)
		}
		undergo(s, event, step.g, connections)
		acknowledged = append(acknowledged, stop()...)
	}
	for _, g := range s.gws {
		var missing []string
		s.lab.Within(recoverLimit, func() bool {
			has := names(g)
			missing = slices.DeleteFunc(slices.Clone(acknowledged), func(name string) bool { return slices.Contains(has, name) })
			return len(missing) == 0
		})
		if len(missing) > 0 {
			t.Errorf("%s lacks the acknowledged devices %v", g.Name, missing)
		}
	}
	t.Logf("%d devices were acknowledged, and %d connections were open", len(acknowledged), len(connections))
}

// addDevicesMeanwhile adds devices at each gateway until stop is called, which returns those that were acknowledged.
func addDevicesMeanwhile(s *serverSite, prefix string) (stop func() []string) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var writers errgroup.Group
	added := make([][]string, len(s.gws))
	for i, g := range s.gws {
		caller := *g // the test changes the gateway's program meanwhile
		writers.Go(func() error {
			for n := 0; ctx.Err() == nil; n++ {
				name := fmt.Sprintf("%s-%s-%d", prefix, caller.Name, n)
				if _, err := caller.TryCLI("device", "add", name); err == nil { // fails while the gateway restarts
					added[i] = append(added[i], name)
				}
				s.lab.Observe(200 * time.Millisecond)
			}
			return nil
		})
	}
	return func() []string {
		cancel()
		s.must(writers.Wait())
		for i, g := range s.gws {
			if len(added[i]) == 0 {
				s.t.Errorf("%s has accepted no device during %s", g.Name, prefix)
			}
		}
		return slices.Concat(added...)
	}
}
