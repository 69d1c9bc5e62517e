package cli

import (
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
)

func TestShowProxiedDevice(t *testing.T) {
	got := deviceText(api.Device{Name: "laptop", Gateway: "b", Reach: &api.Reach{
		Proxy: "a", Dependent: true, Failures: []api.Failure{
			{Gateway: "b", Outcome: api.Survives, Successor: "a", Reason: "this"},
			{Gateway: "a", Outcome: api.CutOff, Reason: "that", Hint: "renew NAME"},
		},
	}}, time.Now())
	const end = `
last file  not recorded
reached    through a, which forwards its packets
NAT open   -
failover   if b dies, a takes over: this
failover   if a dies, laptop is cut off: that
           hint: renew laptop
`
	if !strings.Contains(got, "\ngateway    b (depends on a)\n") || !strings.HasSuffix(got, end) {
		t.Error(got)
	}
}
