//go:build !linux

package vip

import (
	"net/netip"
	"os/exec"

	"gatemesh/node/api"
)

func openSystem(netip.Prefix, bool) (Link, error) {
	return Link{}, api.Hintf("omit --virtual-address; backup gateways work on every system", "virtual addresses need Linux")
}

func killWithChildren(*exec.Cmd) {}
