package cli

import (
	"strings"
	"testing"
)

func TestCommandsFitTheService(t *testing.T) {
	const service = "sudo gatemesh service install"
	for name, c := range map[string]struct{ got, want string }{
		"service":                  {startInCommand(service, rootData), service},
		"service, other directory": {startInCommand(service, "/srv/copy"), " up --data /srv/copy"},
		"no service":               {startInCommand("", rootData), " up --data " + rootData},
		"import with a service":    {startAndImportCommand(service, "wg0.conf"), service + " && sudo gatemesh import wg0.conf"},
		"import without a service": {startAndImportCommand("", "wg0.conf"), " up --import wg0.conf"},
	} {
		if !strings.HasSuffix(c.got, c.want) {
			t.Errorf("%s: the advised command is %q, want %q at its end", name, c.got, c.want)
		}
	}
}
