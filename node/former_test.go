package node_test

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// noComplaints fails the test if doctor finds fault with the other gateways.
func noComplaints(t *testing.T, gateways ...*nodetest.Gateway) {
	t.Helper()
	for _, g := range gateways {
		all, err := g.Doctor(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range all {
			switch c.Name {
			case "gateways", "refused", "reachable", "clock", "versions", "replication", "cluster key":
				if c.Result != api.OK {
					t.Errorf("%s: %+v", g.Name, c)
				}
			}
		}
	}
}

// Whatever doctor says about a dead gateway ends with its eviction, and does not begin again when it calls.
func TestDoctorAfterEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1201)
		a, b, c := three(t, w)
		c.Kill()
		w.Enrol(a, "phone")
		time.Sleep(35 * time.Second)
		if got := checked(t, b, "replication"); got.Result != api.Fail {
			t.Fatalf("before the eviction: %+v", got)
		}
		if _, err := a.EvictGateway(t.Context(), "c"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond) // for b to hear of it
		noComplaints(t, a, b)
		c.Start()
		t.Log(c.Failure(time.Minute))
		noComplaints(t, a, b)
		if n := w.Logged("replication alert resolved"); n != 2 {
			t.Errorf("the end of the alert was logged %d times", n)
		}
	})
}
