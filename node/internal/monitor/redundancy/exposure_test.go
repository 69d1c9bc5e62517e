package redundancy

import (
	"testing"

	"gatemesh/internal/gateway"
	"gatemesh/node/internal/session"
)

func TestCachedExposureEndsWhenGatewaysChange(t *testing.T) {
	first := session.Gateway{Node: gateway.ID{1}, Host: 1, Takes: true}
	second := session.Gateway{Node: gateway.ID{2}, Host: 2, Takes: true}
	cached := hostOutage([]session.Gateway{first, second})
	for _, c := range []struct {
		name   string
		living []session.Gateway
		want   bool
	}{
		{"other load", []session.Gateway{first, {Node: second.Node, Host: 2, Takes: true, Sessions: 9}}, true},
		{"drained", []session.Gateway{first, {Node: second.Node, Host: 2}}, false},
		{"other host", []session.Gateway{first, {Node: second.Node, Host: 1, Takes: true}}, false},
		{"down", []session.Gateway{first}, false},
	} {
		if got := cached.equal(hostOutage(c.living)); got != c.want {
			t.Errorf("%s: equal = %v, want %v", c.name, got, c.want)
		}
	}
}
