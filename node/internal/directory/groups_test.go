package directory

import "testing"

func TestNormalDNFoldsOnlyCase(t *testing.T) {
	const admins = "cn=admins,dc=example"
	for text, same := range map[string]bool{"CN=Admins, DC=Example": true, "cn=adm\u0130ns,dc=example": false} {
		if got, ok := NormalDN(text); !ok || (got == admins) != same {
			t.Errorf("NormalDN(%q) = %q, %v", text, got, ok)
		}
	}
}
