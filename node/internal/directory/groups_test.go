package directory

import "testing"

func TestNormalDNFoldsOnlyCase(t *testing.T) {
	const admins = "cn=admins,dc=example"
	for text, same := range map[string]bool{"CN=Admins, DC=Example": true, "cn=adm\u0130ns,dc=example": false} {
		got, ok := NormalDN(text)
		if !ok {
			t.Errorf("NormalDN(%q) finds no valid DN", text)
		}
		if (got == admins) != same {
			t.Errorf("NormalDN(%q) = %q, want equal to %q: %v", text, got, admins, same)
		}
	}
}
