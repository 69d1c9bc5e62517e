package cli

import (
	"strings"
	"testing"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
)

// On a terminal the first start prints the link and the command for the next gateway. The scripts test it without one.
func TestGreetingOnTerminal(t *testing.T) {
	var out strings.Builder
	key := membership.NewClusterKey()
	greeting{out: &out, cfg: &node.Config{}, terminal: true}.print(node.Started{
		Created: true, Key: key, PrivateEndpoint: true, Admin: &api.AdminPort{},
		SetupLink: func() (api.Link, error) { return api.Link{URL: "https://link"}, nil },
	})
	lines := strings.Split(strings.TrimSpace(out.String()), "\n")
	if len(lines) != 9 || lines[2] != "    https://link" || !strings.HasSuffix(lines[5], " up --key "+key.String()) {
		t.Errorf("got:\n%s", &out)
	}
}

// Only a terminal gets the setup link; anything else may be a journal.
func TestGreetingHasSetupLink(t *testing.T) {
	for _, terminal := range []bool{true, false} {
		var out strings.Builder
		greeting{out: &out, cfg: &node.Config{}, terminal: terminal}.print(node.Started{
			Admin:     &api.AdminPort{URL: "https://a:7443", Fingerprint: "f1f2f3"},
			SetupLink: func() (api.Link, error) { return api.Link{URL: "https://a:7443/#/setup/gms1-x"}, nil },
		})
		has := func(s string) bool { return strings.Contains(out.String(), s) }
		if has("gms1-x") != terminal || has(" setup-link") == terminal || !has("https://a:7443") || !has("f1f2f3") {
			t.Errorf("terminal %v:\n%s", terminal, &out)
		}
	}
}

// Without --join the next gateway would create a second cluster.
func TestGreetingWithoutMulticastDNS(t *testing.T) {
	var out strings.Builder
	greeting{out: &out, cfg: &node.Config{}}.print(node.Started{Created: true, NeedsJoin: true})
	if !strings.Contains(out.String(), " up --join ADDRESS --key KEY ") {
		t.Errorf("the command has no --join:\n%s", &out)
	}
}
