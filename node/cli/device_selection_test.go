package cli

import (
	"testing"

	"gatemesh/node/api"
)

func TestOwnerLoginsHint(t *testing.T) {
	for name, c := range map[string]struct {
		owners  []api.Owner
		isAdmin bool
		want    string
	}{
		"administrator":  {[]api.Owner{{Name: "anna"}}, true, "theft, run `gatemesh user logout anna`"},
		"operator":       {[]api.Owner{{Name: "anna"}}, false, "ask an administrator to run `gatemesh user logout anna`"},
		"several owners": {[]api.Owner{{Name: "anna"}, {Name: "bob"}}, true, "`gatemesh user logout NAME`"},
		"in a directory": {[]api.Owner{{ID: "3fa9", Name: "oidc/a;reboot"}}, true, "`gatemesh user logout 3fa9`"},
	} {
		t.Run(name, func(t *testing.T) {
			wantText(t, "ownerLoginsHint", ownerLoginsHint(c.owners, c.isAdmin), c.want)
		})
	}
}
