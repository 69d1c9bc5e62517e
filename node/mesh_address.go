package node

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

var errNoMeshAddress = errors.New("this host does not have the address of --mesh")

const meshAddressHint = "bring the host's network up, or start with --mesh " + DefaultMesh + " to follow the host"

// isAddressMissing reports whether a listen error may clear once the host's network is up.
func isAddressMissing(err error) bool {
	const windows = syscall.Errno(10049) // WSAEADDRNOTAVAIL, which package syscall does not map
	var dns *net.DNSError
	return errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, windows) || errors.As(err, &dns) && !dns.IsNotFound
}

// waitForMeshAddress blocks until the host has the address of Config.Mesh. At boot the gateway may start before DHCP completes.
func (n *Node) waitForMeshAddress(ctx context.Context) error {
	n.log.Warn("waiting until this host has the address of --mesh", "mesh", n.cfg.Mesh, "hint", meshAddressHint)
	n.service.SetWaiting(api.Errorf(api.Unavailable, meshAddressHint,
		"the gateway waits until this host has the address of --mesh %s", n.cfg.Mesh))
	defer n.service.SetWaiting(nil)
	for loop.Sleep(ctx, 500*time.Millisecond) == nil {
		if err := probeMeshPort(&n.cfg); !errors.Is(err, errNoMeshAddress) {
			return err
		}
	}
	return ctx.Err()
}
