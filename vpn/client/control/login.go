package control

import "regexp"

// Login says whether a device needs a login of its owner. In the zero value it needs none.
type Login struct {
	Lifetime int64 `cbor:"1,keyasint,omitempty"` // of one login, in seconds
	Until    int64 `cbor:"2,keyasint,omitempty"` // Unix time at which the current login ends; 0: there is none
	// where the owner logs in; may differ between gateways; "" if no gateway serves the page
	Link string `cbor:"3,keyasint,omitempty"`
}

// Locked reports whether the tunnel leads only to the page.
func (l Login) Locked() bool { return l.Lifetime > 0 && l.Until == 0 }

func (l Login) valid() bool {
	const limit = 1 << 33 // seconds; fits a time.Duration
	return min(l.Lifetime, l.Until) >= 0 && max(l.Lifetime, l.Until) < limit && (l.Link == "" || ValidLink(l.Link))
}

// linkForm excludes the characters that are special to a shell or to a program that opens links.
var linkForm = regexp.MustCompile(`^https://[\w.:\[\]-]+(/[\w./#-]*)?$`)

// ValidLink reports whether a client accepts s as [Login.Link].
func ValidLink(s string) bool { return len(s) <= 1024 && linkForm.MatchString(s) }
