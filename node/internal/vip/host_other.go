//go:build !linux

package vip

import (
	"net/netip"
	"os/exec"

	"gatemesh/internal/fault"
)

func openSystem(netip.Prefix, bool) (Link, error) {
	return Link{}, fault.Hintf("backup gateways work on every system",
		"virtual addresses need Linux")
}

func killWithChildren(*exec.Cmd) {}
