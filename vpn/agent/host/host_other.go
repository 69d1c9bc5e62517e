//go:build !linux

package host

import (
	"cmp"
	"fmt"
)

// Host manages the TUN interface and the client's changes to the host. Its methods may be called concurrently.
type Host struct{ *sharedHost }

// Open creates the TUN interface and cleans up after a crashed client. The interface has no address or route until Apply. Errors
// wrap ErrNoPermission, ErrUnsupported or ErrInUse where applicable.
func Open(c Config) (*Host, error) {
	name := cmp.Or(c.Name, DefaultName)
	s, err := openSystem(name)
	if err != nil {
		return nil, fmt.Errorf("create interface %s: %w", name, err)
	}
	return &Host{newSharedHost(s, c.Log)}, nil
}
