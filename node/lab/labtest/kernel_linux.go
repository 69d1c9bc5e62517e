package labtest

import (
	_ "embed"
	"io"
	"net/netip"
	"path/filepath"
	"strings"
	"time"
)

//go:embed kernel.sh
var kernelScript string

//go:embed branch.sh
var branchScript string

// bootLimit ends the wait for an emulated machine.
const bootLimit = 3 * time.Minute

// Kernel boots an emulated machine in a home with a NAT. The machine's client is the Linux kernel's WireGuard. The
// kernel of the given release is taken from /boot and /lib/modules. The client sends nothing until the returned
// function is called. After that, the home reaches the LAN through the client. Kernel needs qemu-system-x86,
// busybox-static, kmod and xz-utils.
func (h *Home) Kernel(release string, conf Config) (up func()) {
	h.lab.tb.Helper()
	env := []string{
		"RELEASE=" + release, "DIR=" + filepath.Join(h.lab.dir, h.Name+"-kernel"), "CONF=" + conf.Setconf(),
		"INNER=" + conf.Addresses[0].Addr().String(), "LAN=" + address(LAN, 0).String(),
	}
	p := h.Start("qemu", env, "sh", "-euc", kernelScript)
	h.lab.Eventually(bootLimit, h.Name+": the kernel has booted", func() bool {
		return p.Ended() || strings.Contains(p.Log(), "kernel ready")
	})
	return func() {
		h.lab.tb.Helper()
		conn, err := h.Dial(netip.MustParseAddrPort("192.168.1.3:1"), runLimit)
		if err != nil {
			h.lab.tb.Fatalf("%s: set the tunnel up: %v", h.Name, err)
		}
		defer conn.Close()
		_, _ = io.Copy(io.Discard, conn) // ends when the tunnel is up
	}
}

// Branch boots an emulated router in a home with a NAT, like Kernel. The router passes a device's configuration file to
// wg-quick unchanged, and runs the sysctl command from the file's comments. The home's machine becomes a host on the
// LAN behind that router, with the addresses 10.20.0.2 and fd20::2.
func (h *Home) Branch(release, file string) {
	h.lab.tb.Helper()
	env := []string{"RELEASE=" + release, "DIR=" + filepath.Join(h.lab.dir, h.Name+"-branch"), "CONF=" + file}
	p := h.Start("qemu", env, "sh", "-euc", branchScript)
	h.lab.Eventually(bootLimit, h.Name+": the router has booted", func() bool {
		return p.Ended() || strings.Contains(p.Log(), "router ready")
	})
	if p.Ended() {
		h.lab.tb.Fatalf("%s: the router has ended:\n%s", h.Name, p.Log())
	}
}
