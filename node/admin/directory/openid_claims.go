package directory

import "strings"

// claims holds the claims of an ID token or a user info response.
type claims map[string]any

func (c claims) text(name string) string {
	s, _ := c[name].(string)
	return s
}

// name returns the person's name. It prefers a verified email address, because some providers let people choose the other names
// freely.
func (c claims) name() string {
	if c["email_verified"] == true && c.text("email") != "" {
		return c.text("email")
	}
	return firstName(c.text("preferred_username"), c.text("email"))
}

// list returns the strings in a claim, and whether the claim exists. A dotted name such as realm_access.roles selects a nested
// claim.
func (c claims) list(name string) (values []string, known bool) {
	switch v := c[name].(type) {
	case string:
		return []string{v}, true
	case []any:
		for _, item := range v {
			if s, ok := item.(string); ok {
				values = append(values, s)
			}
		}
		return values, true
	}
	outer, rest, _ := strings.Cut(name, ".")
	if inner, ok := c[outer].(map[string]any); ok {
		return claims(inner).list(rest)
	}
	return nil, false
}
