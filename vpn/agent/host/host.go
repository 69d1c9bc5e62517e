// Package host connects the client's tunnel to the operating system: a TUN interface, addresses, routes, DNS and, for a
// branch router on Linux, forwarding. That needs CAP_NET_ADMIN on Linux, root on macOS, and an administrator and
// wintun.dll on Windows. [Settings], [Watch] and [NewResolver] work everywhere.
//
// The package stores nothing in the client's state directory. Each change either disappears with the interface or records how to
// undo it, so [Open] can clean up after a crash even if the client's state is lost.
package host

import (
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

// DefaultName is the default name of the TUN interface. macOS allows only utunN, so there it selects the first free utunN.
const DefaultName = "gmconnect0"

// DefaultMTU is the tunnel's default MTU in bytes.
const DefaultMTU = 1420

const (
	minMTU     = 576  // RFC 791
	minIPv6MTU = 1280 // RFC 8200, section 5
	maxMTU     = 65535
)

// Errors of [Open].
var (
	ErrNoPermission = errors.New("no permission to create a TUN interface")
	ErrUnsupported  = errors.New("this system offers no TUN interface")
	ErrInUse        = errors.New("another client is running on this host")
)

// Config configures [Open]. The zero value is valid.
type Config struct {
	Name string       // of the TUN interface; "": DefaultName
	Log  *slog.Logger // nil: no log
}

// Settings describe the device's end of the tunnel.
type Settings struct {
	Addresses []netip.Prefix // of the device; the prefix lengths are ignored
	Routes    []netip.Prefix // destinations that are reached through the tunnel, default routes included
	Networks  []netip.Prefix // behind this device, if it is a branch router
	Claimed   []netip.Prefix // Networks, before subtracting other branches' longer prefixes
	DNS       []netip.Addr   // name servers; only those that are reached through the tunnel are used
	MTU       int            // in bytes, 576 to 65535; 0: DefaultMTU. Below 1280 the tunnel carries no IPv6

	// Domains are search domains. As in systemd, "~example.org" is a routing-only domain and "~." matches all names. Split DNS
	// applies only if a domain has "~", there is no default route, and the system supports it. Otherwise all queries go to the
	// tunnel's servers.
	Domains []string
}

var validDomain = regexp.MustCompile(`^(~\.|~?[\w-]+(\.[\w-]+)*\.?)$`)

// Normalize returns a copy of the settings with the default MTU filled in, masked prefixes, addresses of full length, and
// no IPv6 address if the MTU is too small for IPv6. It returns an error for a value that no system could apply.
func (s Settings) Normalize() (Settings, error) {
	if s.MTU == 0 {
		s.MTU = DefaultMTU
	}
	if s.MTU < minMTU || s.MTU > maxMTU {
		return Settings{}, fmt.Errorf("invalid MTU %d: want %d to %d", s.MTU, minMTU, maxMTU)
	}
	for _, p := range slices.Concat(s.Addresses, s.Routes, s.Networks, s.Claimed) {
		if !p.IsValid() || p.Addr().Is4In6() {
			return Settings{}, fmt.Errorf("invalid address or route %s", p)
		}
	}
	for _, a := range s.DNS {
		if !a.IsValid() || a.Is4In6() || a.Zone() != "" {
			return Settings{}, fmt.Errorf("invalid name server %q", a)
		}
	}
	for _, d := range s.Domains {
		if len(d) > 253 || !validDomain.MatchString(d) {
			return Settings{}, fmt.Errorf("invalid search domain %.64q", d)
		}
	}
	var addresses []netip.Prefix
	for _, p := range s.Addresses {
		p = netip.PrefixFrom(p.Addr(), p.Addr().BitLen())
		if (p.Addr().Is4() || s.MTU >= minIPv6MTU) && !slices.Contains(addresses, p) {
			addresses = append(addresses, p)
		}
	}
	s.Addresses, s.Routes, s.Networks, s.Claimed = addresses, masked(s.Routes), masked(s.Networks), masked(s.Claimed)
	s.DNS, s.Domains = slices.Clone(s.DNS), slices.Clone(s.Domains)
	return s, nil
}

// SearchDomains returns the domains that complete short names: those without "~".
func SearchDomains(domains []string) []string {
	return slices.DeleteFunc(slices.Clone(domains), func(d string) bool { return strings.HasPrefix(d, "~") })
}

// Reaches reports whether a route covers the destination and the device has an address of its family.
func (s Settings) Reaches(destination netip.Addr) bool {
	return s.hasFamilyOf(destination) && containsAddr(s.Routes, destination)
}

func (s Settings) hasFamilyOf(a netip.Addr) bool {
	return slices.ContainsFunc(s.Addresses, func(p netip.Prefix) bool { return p.Addr().Is4() == a.Is4() })
}

func containsAddr(prefixes []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
}

// masked returns the prefixes without host bits, sorted and without duplicates.
func masked(prefixes []netip.Prefix) (all []netip.Prefix) {
	for _, p := range prefixes {
		all = append(all, p.Masked())
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all)
}

// Warning messages shared by all systems.
const (
	warnLocalRoutes  = "routes within a local network stay outside the tunnel"
	warnNoNameServer = "no name server is reached through the tunnel; the host's DNS stays as it is"
	warnNotApplied   = "cannot apply the tunnel's settings"
)

// warnings logs persistent conditions without repeating them.
type warnings struct {
	logger  *slog.Logger
	details map[string]string // the last details by message
}

func newWarnings(log *slog.Logger) warnings { return warnings{log, map[string]string{}} }

// warn logs a condition when it begins, and when its details change.
func (w warnings) warn(message string, holds bool, key string, value any) {
	if !holds {
		delete(w.details, message)
	} else if details := fmt.Sprint(value); w.details[message] != details {
		w.details[message] = details
		w.logger.Warn(message, key, value)
	}
}
