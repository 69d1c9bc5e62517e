package directory

import (
	"strings"

	"github.com/go-ldap/ldap/v3"
)

// NormalDN returns the one spelling of a DN that rules use, and whether text is a DN.
func NormalDN(text string) (string, bool) {
	dn, err := ldap.ParseDN(text)
	if err != nil || len(dn.RDNs) == 0 {
		return "", false
	}
	for _, rdn := range dn.RDNs {
		for _, a := range rdn.Attributes {
			a.Value = strings.ToLower(a.Value)
		}
	}
	return dn.String(), true
}

// ShortName returns the first value of a DN, such as "ops" for cn=ops,dc=example,dc=com. Other text is returned unchanged.
func ShortName(text string) string {
	if dn, err := ldap.ParseDN(text); err == nil && len(dn.RDNs) > 0 && len(dn.RDNs[0].Attributes) > 0 {
		return printable(dn.RDNs[0].Attributes[0].Value, maxField)
	}
	return text
}
