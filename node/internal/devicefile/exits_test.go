package devicefile

import (
	"path"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// withNetworks gives the gateways a network for each word, whose letters are the network's exits.
func withNetworks(all Gateways, words string) Gateways {
	var networks []model.Network
	for w := range strings.FieldsSeq(words) {
		n := model.Network{Name: w}
		for _, letter := range []byte(w) {
			n.Via = append(n.Via, gateway.ID{letter})
		}
		networks = append(networks, n)
	}
	all.SetNetworks(networks)
	return all
}

// New files and our client get an exit of each network among their backups, as far as there is room. Old files stay valid.
func TestBackupsNameAnExit(t *testing.T) {
	twoSites := func(words string) Gateways {
		all := gatewaysOf(words)
		for i, g := range all {
			all[i].Site = "berlin"
			if g.Node[0] >= 'e' {
				all[i].Site = "paris"
			}
		}
		return all
	}
	for name, tt := range map[string]struct {
		all      Gateways
		networks string
		want     string // a pattern for the sorted names
	}{
		"two exits":                 {gatewaysOf("a b c d e"), "de", "a?[de]"},
		"a network on each side":    {gatewaysOf("a b c d e f"), "abcde f", "a?f"},
		"two networks":              {gatewaysOf("a b c d e f"), "e f", "aef"},
		"more networks than places": {gatewaysOf("a b c d e f"), "d e ef ee f ff", "aef"},
		"a running exit":            {gatewaysOf("a b c d-dead e"), "de", "a[bc]e"},
		"the only exit is down":     {gatewaysOf("a b c d e-dead"), "e", "a?e"},
		"two gateways still run":    {gatewaysOf("a b c d-dead e-dead"), "d e", "a[bc][de]"},
		"a standby exit":            {gatewaysOf("a b c d e-standby"), "e", "a?e"},
		"an exit without a key":     {gatewaysOf("a b c d-keyless"), "d", "abc"},
		"a private exit":            {withOffices("a b c x"), "x", "abc"},
		"an exit at the same site":  {twoSites("a b c d e f"), "d", "ad[ef]"},
		"an exit at another site":   {twoSites("a b c d e f"), "f", "a[bcd]f"},
	} {
		for device := range byte(30) {
			key := model.Key{device}
			old := fileAtA
			old.Backups = withNetworks(tt.all, "").Backups(key, old)
			all := withNetworks(tt.all, tt.networks)
			if problem := all.Problem(old); problem != "" {
				t.Fatalf("%s: a file from before the networks has the problem %q", name, problem)
			}
			f := old
			f.Backups = all.Backups(key, f)
			if ok, _ := path.Match(tt.want, namesOf(f.Backups)); !ok {
				t.Fatalf("%s: the backups are %q, want %q", name, namesOf(f.Backups), tt.want)
			}
			if problem := all.Problem(f); problem != "" {
				t.Fatalf("%s: the new file has the problem %q", name, problem)
			}
			old.Client = &model.Client{Backups: old.Backups, Assigned: "nowhere"}
			got := all.ClientBackups(key, old)
			if ok, _ := path.Match(tt.want, namesOf(got)); !ok {
				t.Fatalf("%s: a client's backups are %q, want %q", name, namesOf(got), tt.want)
			}
			old.Client.Backups = got
			old.Backups = got
			if next := all.ClientBackups(key, old); namesOf(next) != namesOf(got) {
				t.Fatalf("%s: a client's backups change from %q to %q", name, namesOf(got), namesOf(next))
			}
		}
	}
}

func TestExitLeavesTheAssignedGateway(t *testing.T) {
	all := withNetworks(gatewaysOf("a b c d"), "d")
	all[2].Name = "c"
	f := fileAtA
	f.Client = &model.Client{Assigned: "c"}
	for _, g := range all[:3] {
		f.Client.Backups = append(f.Client.Backups, model.BackupGateway{Node: g.Node, Endpoint: g.Public})
	}
	if got := namesOf(all.ClientBackups(model.Key{}, f)); got != "acd" {
		t.Errorf("the backups are %q, want %q", got, "acd")
	}
}
