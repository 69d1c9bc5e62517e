package enrolment

import (
	"strings"
	"testing"

	"gatemesh/cluster/model"
)

func TestInvitationWarnings(t *testing.T) {
	policy := model.LoginPolicy{Requirements: []model.LoginRequirement{{Devices: model.Selector{Kind: model.SelectTag, Name: "laptop"}}}}
	const page, endpoint = "https://vpn.example.org", "192.0.2.1:51820"
	for _, tt := range []struct {
		details                model.Details
		origin, endpoint, want string
	}{
		{model.Details{Tags: "laptop", OwnerID: "anna"}, page, endpoint, ""},
		{model.Details{Tags: "laptop"}, page, endpoint, "stay locked"},
		{model.Details{}, "https://192.168.1.5:7443", endpoint, "leads to 192.168.1.5,"},
		{model.Details{}, "https://100.64.0.1:7443", endpoint, "leads to 100.64.0.1,"},
		{model.Details{}, "https://[fd00::1]:7443", endpoint, "leads to fd00::1,"},
		{model.Details{}, "https://localhost:7443", endpoint, "leads to localhost,"},
		{model.Details{}, page, "gw.Internal:51820", "connect to gw.Internal:51820,"},
	} {
		got := invitationWarnings(model.Device{Details: tt.details}, tt.origin, tt.endpoint, policy)
		if want := min(len(tt.want), 1); len(got) != want {
			t.Errorf("%+v: got %+v, want %d notes", tt, got, want)
		}
		if got != nil && !strings.Contains(got[0].Text, tt.want) {
			t.Errorf("invitationWarnings at %s warns %q, want %q", tt.origin, got[0].Text, tt.want)
		}
	}
}
