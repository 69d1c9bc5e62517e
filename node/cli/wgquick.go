package cli

import (
	"cmp"
	"crypto/ecdh"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// maxInterfaceName is Linux's limit, in bytes. wg-quick names the interface after the file.
const maxInterfaceName = 15

// Limits of the MTU inside the tunnel, in bytes.
const (
	minMTU4 = 576  // RFC 791
	minMTU6 = 1280 // RFC 8200
	maxMTU  = 1420 // that of the gateways
)

// tunnelOptions is what the command line adds to a device's configuration.
type tunnelOptions struct {
	allowed  []netip.Prefix
	mtu      int // 0: the cluster's
	ipv4Only bool
}

func parseTunnelOptions(c *cli.Context) (tunnelOptions, error) {
	o := tunnelOptions{mtu: c.Int("mtu"), ipv4Only: c.Bool("ipv4-only")}
	allowed, err := parsePrefixes(c.String("allowed-ips"))
	if err != nil {
		return o, err
	}
	o.allowed = o.usable(allowed)
	switch {
	case c.IsSet("allowed-ips") && len(o.allowed) < len(allowed):
		return o, usagef("--allowed-ips has an IPv6 prefix; it cannot be used with --ipv4-only")
	case c.IsSet("mtu") && (o.mtu > maxMTU || o.mtu < minMTU4 || o.mtu < minMTU6 && !o.ipv4Only):
		return o, usagef("--mtu is %d; use %d to %d, or from %d with --ipv4-only", o.mtu, minMTU6, maxMTU, minMTU4)
	}
	return o, nil
}

// usable removes the prefixes of a family that the device lacks.
func (o tunnelOptions) usable(all []netip.Prefix) []netip.Prefix {
	return slices.DeleteFunc(all, func(p netip.Prefix) bool { return o.ipv4Only && p.Addr().Is6() })
}

// newDeviceKey makes a WireGuard key pair in base64.
func newDeviceKey() (private, public string, err error) {
	k, err := ecdh.X25519().GenerateKey(rand.Reader)
	if err != nil {
		return "", "", fmt.Errorf("make device key: %w", err)
	}
	text := base64.StdEncoding.EncodeToString
	return text(k.Bytes()), text(k.PublicKey().Bytes()), nil
}

// parsePrefixes reads a list of prefixes as wg-quick takes it.
func parsePrefixes(s string) ([]netip.Prefix, error) {
	var out []netip.Prefix
	for _, f := range strings.Split(s, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(f))
		if err != nil {
			return nil, usagef("--allowed-ips: %q is not a prefix", strings.TrimSpace(f))
		}
		out = append(out, p)
	}
	return out, nil
}

// wgQuick writes the configuration of a device as wg-quick(8) and the apps
// read it. Without a private key the user adds it on the device.
func wgQuick(e api.Enrolment, private string, o tunnelOptions) string {
	var b strings.Builder
	fmt.Fprintf(&b, "# gatemesh: %s\n[Interface]\n", e.Device.Name)
	if private == "" {
		fmt.Fprintf(&b, "# PrivateKey = the private key of %s\n", e.Device.ID)
	} else {
		fmt.Fprintf(&b, "PrivateKey = %s\n", private)
	}
	fmt.Fprintf(&b, "Address = %s\n", join(o.usable(hostPrefixes(e.Device.Addresses))))
	if mtu := cmp.Or(o.mtu, e.MTU); mtu != 0 {
		fmt.Fprintf(&b, "MTU = %d\n", mtu)
	}
	fmt.Fprintf(&b, "\n[Peer]\nPublicKey = %s\n", e.PublicKey)
	fmt.Fprintf(&b, "AllowedIPs = %s\nEndpoint = %s\nPersistentKeepalive = %d\n", join(o.allowed), e.Endpoint, e.Keepalive)
	return b.String()
}

// hostPrefixes returns /32 and /128 prefixes.
func hostPrefixes(addresses []string) []netip.Prefix {
	var out []netip.Prefix
	for _, s := range addresses {
		if a, err := netip.ParseAddr(s); err == nil {
			out = append(out, netip.PrefixFrom(a, a.BitLen()))
		}
	}
	return out
}

func join(ps []netip.Prefix) string {
	s := make([]string, len(ps))
	for i, p := range ps {
		s[i] = p.String()
	}
	return strings.Join(s, ", ")
}
