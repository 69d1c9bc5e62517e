package agent

import "fmt"

// Error is an error with advice for the user.
type Error struct {
	Err  error
	Hint string // one line, no period
}

func (e *Error) Error() string { return e.Err.Error() }
func (e *Error) Unwrap() error { return e.Err }

func hintf(hint, format string, args ...any) error {
	return &Error{Err: fmt.Errorf(format, args...), Hint: hint}
}
