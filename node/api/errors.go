package api

import (
	"regexp"

	"gatemesh/internal/fault"
)

// ErrorResponse is the wire format of a [fault.Error]: RFC 9457, with code, hint and fields as extensions.
type ErrorResponse struct {
	Title  string             `json:"title"`          // the text of Status
	Status int                `json:"status"`         // the HTTP status code
	Detail string             `json:"detail"`         // what went wrong, in one line
	Code   fault.Code         `json:"code"`           // one of Invalid, …
	Hint   string             `json:"hint,omitempty"` // what to do
	Fields []fault.StaleField `json:"fields,omitempty"`
}

// secretInText matches the secrets that gatemesh generates: cluster keys, and join, API, login and other tokens.
var secretInText = regexp.MustCompile(`(gm[a-z]1-)[\w-]+`)

// quotedKey matches a quoted WireGuard key, even a mistyped one. Private and public keys are indistinguishable.
var quotedKey = regexp.MustCompile(`"[^"]?[A-Za-z0-9+/][^"\s]{38,46}=[^"]{0,2}"`)

// HideSecrets redacts tokens and keys in an error message. Errors quote input, which may be a misplaced secret.
func HideSecrets(text string) string {
	return quotedKey.ReplaceAllString(secretInText.ReplaceAllString(text, "$1…"), `"…="`)
}
