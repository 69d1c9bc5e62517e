package labtest

import (
	_ "embed"
	"flag"
	"fmt"
	"io"
	"net/netip"
	"path/filepath"
	"strings"
	"time"
)

//go:embed machine.sh
var machineScript string

var kernelRoot = flag.String("lab.kernel-root", "",
	"directory with boot and lib/modules, for a Machine whose kernel is not installed")

// MachineConfig describes a Machine.
type MachineConfig struct {
	Release  string   // of the kernel
	Card     string   // QEMU's name of the network cards, such as virtio-net-pci
	Tagged   bool     // one card carries both networks as VLANs
	Cores    int      // 0: one
	Modules  []string // of the kernel, besides those for a gateway and for virtio
	Programs []string // names or paths; they are copied to /bin, and their libraries to where they are on this host
}

// A Machine is an emulated host on both networks, with the program gatemesh and busybox.
type Machine struct {
	Addr, LAN netip.Addr

	outside *Node // runs QEMU, and connects to the machine's shell from an address of its own
}

// Machine boots a machine with the n-th address of each network, and needs what [Home.Kernel] needs.
func (l *Lab) Machine(name string, n int, c MachineConfig) *Machine {
	l.tb.Helper()
	program, err := buildGatemesh()
	if err != nil {
		l.tb.Fatalf("gatemesh: %v", err)
	}
	outside := MaxGateways - n // counts down, so that it differs from the addresses of the machines
	m := &Machine{
		Addr:    address(Internet, n).Addr(),
		LAN:     address(LAN, n).Addr(),
		outside: l.Node(name, Internet|LAN, outside),
	}
	env := []string{
		"ROOT=" + *kernelRoot, "RELEASE=" + c.Release, "MODULES=" + strings.Join(c.Modules, " "),
		"DIR=" + filepath.Join(l.dir, name+"-machine"),
		"PROGRAM=" + program, "PROGRAMS=" + strings.Join(c.Programs, " "),
		"MODEL=" + c.Card, fmt.Sprint("TAGGED=", c.Tagged), fmt.Sprint("CORES=", max(c.Cores, 1)),
		"INTERNET=" + address(Internet, n).String(), "LAN=" + address(LAN, n).String(),
		"OUTSIDE=" + address(LAN, outside).String(),
	}
	p := m.outside.Start("qemu", env, "sh", "-euc", machineScript)
	l.Eventually(2*bootLimit, name+": the kernel has booted", func() bool {
		return p.Ended() || strings.Contains(p.Log(), "machine ready")
	})
	if p.Ended() {
		l.tb.Fatalf("%s: the machine has ended:\n%s", name, p.Log())
	}
	return m
}

// Run runs a shell command in the machine, and returns its output and its error messages.
func (m *Machine) Run(command string) string {
	l := m.outside.lab
	l.tb.Helper()
	var out []byte
	const shellPort = 1 // see machine.sh
	conn, err := m.outside.Dial(netip.AddrPortFrom(m.LAN, shellPort), runLimit)
	if err == nil {
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(bootLimit))
		fmt.Fprintf(conn, "exec 2>&1\n%s\nexit\n", command) // an error shows when reading
		out, err = io.ReadAll(conn)
	}
	if err != nil {
		l.tb.Fatalf("%s: %s: %v", m.outside.Name, command, err)
	}
	return string(out)
}
