//go:build !linux

package host

import (
	"cmp"
	"fmt"
)

// Host is the TUN interface and all that the client has changed for it. Its methods may be called concurrently.
type Host struct{ *sharedHost }

// Open creates the TUN interface, and undoes what a crashed client has left. The interface has no address or route until
// Apply. Errors match ErrNoPermission, ErrUnsupported or ErrInUse where those apply.
func Open(c Config) (*Host, error) {
	name := cmp.Or(c.Name, DefaultName)
	s, err := openSystem(name)
	if err != nil {
		return nil, fmt.Errorf("create interface %s: %w", name, err)
	}
	return &Host{newSharedHost(s, c.Log)}, nil
}
