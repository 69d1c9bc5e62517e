// Package fault has the error type for people.
package fault

import (
	"errors"
	"fmt"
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

// About returns err with "subject: " before its message. It keeps the code and the hint of an Error, and returns nil for nil.
func About(subject string, err error) error {
	if e, ok := errors.AsType[*Error](err); ok {
		return &Error{Code: e.Code, Message: subject + ": " + e.Message, Hint: e.Hint, cause: err}
	} else if err != nil {
		return fmt.Errorf("%s: %w", subject, err)
	}
	return nil
}

// StaleField is a field that somebody else has changed. Its values are as in JSON.
type StaleField struct {
	Field    string `json:"field"`
	Expected any    `json:"expected"`
	Current  any    `json:"current"`
}
