package cluster

import (
	"errors"
	"fmt"
	"strings"

	"gatemesh/cluster/disk"
)

var (
	// ErrNotFound says that an entity, such as a device or gateway, does not exist.
	ErrNotFound = errors.New("not found")
	// ErrPoolFull says that the address pool has no free address.
	ErrPoolFull error = &refusal{
		"address pool is full", "unavailable",
		"add a prefix with `gatemesh cluster set pool PREFIX`, or remove devices that are gone and rules that name parts of the pool",
	}
	// ErrNoPool says that the settings "pool" and "ula" are missing or invalid.
	ErrNoPool = errors.New("cluster has no address pool")
	// ErrInvalidKey says that a WireGuard public key is malformed or of low order.
	ErrInvalidKey = errors.New("invalid public key")
	// ErrInvalidStatement says that an admission statement is malformed, has a wrong signature, or is for another
	// cluster.
	ErrInvalidStatement = errors.New("invalid admission statement")
	// ErrReadOnly says that writes are refused. See [ReadOnlyError] and [ReadOnlyReason].
	ErrReadOnly = disk.ErrReadOnly
	// ErrEvicted says that a gateway was evicted; its key is never admitted again.
	ErrEvicted = errors.New("gateway was evicted")
)

// Errors of opening a store and of a full disk.
type (
	InUseError    = disk.InUseError
	ReadOnlyError = disk.ReadOnlyError
	DamageError   = disk.DamageError
)

// ExistsError says that a name or a key is already in use.
type ExistsError struct {
	Field string // "name" or "key" of a device, or "user"
	Value string
	ID    string // of the device or user that has it
}

func (e *ExistsError) Error() string {
	switch e.Field {
	case "key":
		return fmt.Sprintf("device with key %s exists", e.Value)
	case "user", KindNetwork:
		return fmt.Sprintf("%s %q exists", e.Field, e.Value)
	}
	return fmt.Sprintf("device %q exists", e.Value)
}

// Refusal implements [Refusal].
func (e *ExistsError) Refusal() (code, hint string) {
	switch e.Field {
	case "user":
		return "exists", "`gatemesh user password NAME` gives it another password"
	case KindNetwork:
		return "exists", "choose another name, or change it with `gatemesh network set`"
	}
	return "exists", "choose another, or remove the old device first"
}

// NameError says that a name is invalid.
type NameError struct{ Name string }

func (e *NameError) Error() string {
	return fmt.Sprintf("name %q: 1 to %d letters, digits, '-', '_' or '.', the first and the last a letter or a digit", e.Name, MaxName)
}

// Refusal implements [Refusal].
func (e *NameError) Refusal() (code, hint string) {
	return "invalid", "use letters, digits, '-', '_' and '.', 63 at most"
}

// AmbiguousError says that several entities match a name or prefix.
type AmbiguousError struct {
	Name string
	IDs  []string // sorted; at most 16
}

func (e *AmbiguousError) Error() string {
	return fmt.Sprintf("%q is ambiguous: %s", e.Name, strings.Join(e.IDs, " "))
}

// Refusal implements [Refusal].
func (e *AmbiguousError) Refusal() (code, hint string) {
	return "ambiguous", "use one of these ids instead of the name"
}

// PoolError says why a prefix cannot be the address pool.
type PoolError struct {
	Pool   string
	Reason string
}

func (e *PoolError) Error() string {
	return fmt.Sprintf("address pool %s %s", e.Pool, e.Reason)
}

// Refusal implements [Refusal].
func (e *PoolError) Refusal() (code, hint string) { return "invalid", "choose another prefix" }

// LimitError says that a value is out of its range. It wraps ErrTooLarge.
type LimitError struct {
	What          string
	Got, Min, Max int // bytes, or a count
}

func (e *LimitError) Error() string {
	if e.Got < e.Min {
		return fmt.Sprintf("%s is %d, at least %d is needed", e.What, e.Got, e.Min)
	}
	return fmt.Sprintf("%s is %d, at most %d is allowed", e.What, e.Got, e.Max)
}

func (e *LimitError) Unwrap() error { return ErrTooLarge }

// checkLength returns a *LimitError if a text or value is too long.
func checkLength(what string, got, most int) error {
	if got > most {
		return &LimitError{What: "length of " + what, Got: got, Max: most}
	}
	return nil
}

// A Refusal is an error that says why the store refuses a request, and what the administrator can do about it.
type Refusal interface {
	error
	// Refusal returns an error code of the API ("invalid", "exists", "ambiguous" or "unavailable") and a hint, which may be empty.
	Refusal() (code, hint string)
}

// refusal is a Refusal with a constant message.
type refusal struct{ message, code, hint string }

func (e *refusal) Error() string { return e.message }

// Refusal implements [Refusal].
func (e *refusal) Refusal() (code, hint string) { return e.code, e.hint }
