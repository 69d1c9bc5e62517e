package cli

import (
	"strings"
	"testing"
)

func TestCommandsFitTheService(t *testing.T) {
	const service = "sudo gatemesh service install"
	for _, c := range []struct{ got, want string }{
		{startInCommand(service, rootData), service},
		{startInCommand(service, "/srv/copy"), " up --data /srv/copy"},
		{startInCommand("", rootData), " up --data " + rootData},
		{startAndImportCommand(service, "wg0.conf"), service + " && sudo gatemesh import wg0.conf"},
		{startAndImportCommand("", "wg0.conf"), " up --import wg0.conf"},
	} {
		if !strings.HasSuffix(c.got, c.want) {
			t.Errorf("got %q, want %q", c.got, c.want)
		}
	}
}
