package service

import (
	"strings"
	"testing"

	"gatemesh/cluster"
)

func TestInvitationWarnings(t *testing.T) {
	policy := cluster.LoginPolicy{Requirements: []cluster.LoginRequirement{{Devices: cluster.Selector{Kind: cluster.SelectTag, Name: "laptop"}}}}
	const page, endpoint = "https://vpn.example.org", "192.0.2.1:51820"
	for _, tt := range []struct {
		details                cluster.Details
		origin, endpoint, want string
	}{
		{cluster.Details{Tags: "laptop", OwnerID: "anna"}, page, endpoint, ""},
		{cluster.Details{Tags: "laptop"}, page, endpoint, "stay locked"},
		{cluster.Details{}, "https://192.168.1.5:7443", endpoint, "leads to 192.168.1.5,"},
		{cluster.Details{}, "https://100.64.0.1:7443", endpoint, "leads to 100.64.0.1,"},
		{cluster.Details{}, "https://[fd00::1]:7443", endpoint, "leads to fd00::1,"},
		{cluster.Details{}, "https://localhost:7443", endpoint, "leads to localhost,"},
		{cluster.Details{}, page, "gw.Internal:51820", "connect to gw.Internal:51820,"},
	} {
		got := invitationWarnings(cluster.Device{Details: tt.details}, tt.origin, tt.endpoint, policy)
		if len(got) != min(len(tt.want), 1) || (got != nil && !strings.Contains(got[0].Text, tt.want)) {
			t.Errorf("%+v: got %+v", tt, got)
		}
	}
}
