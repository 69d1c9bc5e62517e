package cli

import (
	"strings"
	"testing"

	"gatemesh/node"
	"gatemesh/node/membership"
)

// On a terminal the first start prints the command for the next gateway. The scripts test it without one.
func TestGreetingOnTerminal(t *testing.T) {
	var out strings.Builder
	key := membership.NewClusterKey()
	greeting{out: &out, cfg: &node.Config{}, terminal: true}.print(node.Started{Created: true, Key: key})
	for _, before := range []string{"cluster key   ", " up --key "} {
		if !strings.Contains(out.String(), before+key.String()) {
			t.Errorf("no key after %q:\n%s", before, &out)
		}
	}
}
