package tun

import (
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

func TestInterfaceWithForeignQueueIsDeleted(t *testing.T) {
	d := newDifferential(t)
	attach := func() int {
		fd, err := unix.Open(cloneDevice, unix.O_RDWR|unix.O_CLOEXEC, 0)
		d.must(err)
		t.Cleanup(func() { unix.Close(fd) })
		d.must(attachQueue(fd, "gatemesh0", queueFlags))
		return fd
	}
	attach() // as another process would, before takeOwnership
	if err := takeOwnership(attach()); err == nil {
		t.Error("takeOwnership accepts an interface with a queue of another process, want an error")
	}
	if _, err := netlink.LinkByName("gatemesh0"); err == nil {
		t.Error("the interface still exists, want it deleted")
	}
}
