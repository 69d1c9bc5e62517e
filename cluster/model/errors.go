package model

import (
	"errors"
	"fmt"

	"gatemesh/internal/fault"
)

var (
	// ErrNotFound says that an entity, such as a device or gateway, does not exist.
	ErrNotFound = errors.New("not found")
	// ErrInvalidKey says that a WireGuard public key is malformed or of low order.
	ErrInvalidKey = errors.New("invalid public key")
)

// PoolError says why a prefix cannot be the address pool.
type PoolError struct {
	Pool   string
	Reason string
}

func (e *PoolError) Error() string {
	return fmt.Sprintf("address pool %s %s", e.Pool, e.Reason)
}

// Unwrap returns the [fault.Error] for the user.
func (e *PoolError) Unwrap() error {
	return fault.New(fault.Invalid, "choose another prefix", e.Error(), nil)
}
