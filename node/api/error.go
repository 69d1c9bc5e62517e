package api

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
)

// Code is the kind of an [Error].
type Code string

// Codes of an [Error].
const (
	Invalid         Code = "invalid"         // the request is invalid
	NotFound        Code = "not_found"       // no object has that name
	Ambiguous       Code = "ambiguous"       // several objects match
	Exists          Code = "exists"          // the name or key is taken
	Stale           Code = "stale"           // changed concurrently; see Error.Fields
	Unauthenticated Code = "unauthenticated" // no valid login or token, or a wrong password
	NeedsCode       Code = "needs_code"      // the password is right; the one-time code is missing or wrong
	Forbidden       Code = "forbidden"       // the role is too low
	TooMany         Code = "too_many"        // locked or busy; try later
	Unavailable     Code = "unavailable"     // not possible now
	Internal        Code = "internal"        // a fault of the gateway
)

// Error is an API error: a one-line message and an optional one-line hint.
type Error struct {
	Code    Code         `json:"code"` // "": not known, sent as Internal
	Message string       `json:"message"`
	Hint    string       `json:"hint,omitempty"`   // one line, no period
	Fields  []StaleField `json:"fields,omitempty"` // only with code Stale

	cause error // what Unwrap returns; nil: none
}

func (e *Error) Error() string { return e.Message }
func (e *Error) Unwrap() error { return e.cause }

// Errorf builds an Error; hint may be empty.
func Errorf(code Code, hint, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...), Hint: hint}
}

// Hintf is like fmt.Errorf, but returns an Error with a hint and no Code.
func Hintf(hint, format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	return &Error{Message: err.Error(), Hint: hint, cause: err}
}

var statusOf = map[Code]int{
	Invalid:         http.StatusBadRequest,
	NotFound:        http.StatusNotFound,
	Ambiguous:       http.StatusConflict,
	Exists:          http.StatusConflict,
	Stale:           http.StatusConflict,
	Unauthenticated: http.StatusUnauthorized,
	NeedsCode:       http.StatusUnauthorized,
	Forbidden:       http.StatusForbidden,
	TooMany:         http.StatusTooManyRequests,
	Unavailable:     http.StatusServiceUnavailable,
	Internal:        http.StatusInternalServerError,
}

// Problem is the wire format of an [Error]: RFC 9457, with code, hint and fields as extensions.
type Problem struct {
	Title  string       `json:"title"`
	Status int          `json:"status"`
	Detail string       `json:"detail"`
	Code   Code         `json:"code"`
	Hint   string       `json:"hint,omitempty"`
	Fields []StaleField `json:"fields,omitempty"`
}

// secretInText matches the secrets that gatemesh generates: cluster keys, and join, API, login and other tokens.
var secretInText = regexp.MustCompile(`(gm[a-z]1-)[\w-]+`)

// quotedKey matches a quoted WireGuard key, even a mistyped one. Private and public keys are indistinguishable.
var quotedKey = regexp.MustCompile(`"[^"]?[A-Za-z0-9+/][^"\s]{38,46}=[^"]{0,2}"`)

// HideSecrets redacts tokens and keys in an error message. Errors quote input, which may be a misplaced secret.
func HideSecrets(text string) string {
	return quotedKey.ReplaceAllString(secretInText.ReplaceAllString(text, "$1…"), `"…="`)
}

// Refuse sends an error as a [Problem].
func Refuse(w http.ResponseWriter, err error) {
	e := *asError(err)
	e.Message = HideSecrets(e.Message)
	status := statusOf[e.Code]
	if status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(Problem{http.StatusText(status), status, e.Message, e.Code, e.Hint, e.Fields}) // fails only if the client has disconnected
}

// asError converts err to an Error with a Code. An error with a Hint method is temporary, and becomes Unavailable.
func asError(err error) *Error {
	var e *Error
	if errors.As(err, &e) && e.Code != "" {
		return e
	}
	var passing interface {
		error
		Hint() string
	}
	if errors.As(err, &passing) {
		return Errorf(Unavailable, passing.Hint(), "%v", err)
	}
	out := &Error{Code: Internal, Message: err.Error()}
	if e != nil {
		out.Hint = e.Hint
	}
	return out
}
