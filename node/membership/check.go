package membership

import (
	"net/netip"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// CheckName returns an *api.Error if name is not a valid gateway name. "" is invalid.
func CheckName(name string) error {
	if name == "" || len(name) > 63 || strings.ContainsFunc(name, InvalidInName) {
		return api.Errorf(api.Invalid, "use letters, digits, '-', '_' and '.', 63 at most", "%q is not a valid gateway name", name)
	}
	return nil
}

// CheckPublic returns an *api.Error if address is not a valid endpoint for devices.
func CheckPublic(address string) error {
	host, _, err := SplitPort(address)
	if _, notIP := netip.ParseAddr(host); err != nil || host == "" || notIP != nil && strings.ContainsFunc(host, InvalidInName) {
		return api.Errorf(api.Invalid, "use --public HOST:PORT as devices reach it", "public address %q is not HOST:PORT", address)
	}
	return nil
}

// CheckMeshPublic returns an *api.Error if address is not a valid mesh address for gateways on other machines.
func CheckMeshPublic(address string) error {
	const hint = "use --mesh-public HOST:PORT as other gateways reach it"
	host, port, err := SplitPort(address)
	ip, notIP := netip.ParseAddr(host)
	switch {
	case err != nil, port == 0, host == "", len(host) > 253, notIP != nil && strings.ContainsFunc(host, InvalidInName):
		return api.Errorf(api.Invalid, hint, "public mesh address %.80q is not HOST:PORT", address)
	case notIP == nil && (!ip.IsGlobalUnicast() || ip.Zone() != ""):
		return api.Errorf(api.Invalid, hint, "other gateways cannot reach %q", address)
	}
	return nil
}

// CheckSite returns an *api.Error if site is not a valid site name. "" is valid and means no site.
func CheckSite(site string) error {
	if err := cluster.CheckSite(site); err != nil && site != "" {
		return api.Errorf(api.Invalid, "use lowercase letters, digits, '-', '_' and '.', 32 at most", "%v", err)
	}
	return nil
}

// CheckCapacity returns an *api.Error if n is not a valid capacity.
func CheckCapacity(n int) error {
	if n < 1 || n > 1<<20 {
		return api.Errorf(api.Invalid, "give --capacity a number from 1 to 1048576", "capacity %d is out of range", n)
	}
	return nil
}
