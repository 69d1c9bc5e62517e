package proxy

import (
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
)

// Forward is a TCP port forward from a loopback port to one destination in the tunnel.
type Forward struct {
	Listen netip.AddrPort
	Target string // HOST:PORT; a name is resolved for each connection
}

var forwardSyntax = regexp.MustCompile(`^(?:(\[[^\]]+\]|[^:]+):)?(\d+):((?:\[[^\]]+\]|[^:]+):\d+)$`)

// ParseForward reads [ADDRESS:]PORT:HOST:PORT, as ssh -L does. IPv6 addresses are in brackets. ADDRESS must be a loopback
// address or "localhost", and is 127.0.0.1 if it is left out.
func ParseForward(s string) (Forward, error) {
	m := forwardSyntax.FindStringSubmatch(s)
	if m == nil {
		return Forward{}, fmt.Errorf("invalid port forward %.80q: want [ADDRESS:]PORT:HOST:PORT, such as 8080:intranet:80", s)
	}
	listen, err := ParseListen(m[1] + ":" + m[2])
	if err == nil {
		_, err = parseTarget(m[3])
	}
	if err != nil {
		return Forward{}, fmt.Errorf("invalid port forward %.80q: %w", s, err)
	}
	return Forward{listen, m[3]}, nil
}

// ParseListen reads [ADDRESS:]PORT, with ADDRESS as for ParseForward. Port 0 stands for any free port.
func ParseListen(s string) (netip.AddrPort, error) {
	full := strings.TrimPrefix(strings.TrimPrefix(s, "localhost:"), ":")
	if !strings.Contains(full, ":") {
		full = "127.0.0.1:" + full
	}
	address, err := netip.ParseAddrPort(full)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("invalid listen address %.80q: want [ADDRESS:]PORT, such as 127.0.0.1:1080", s)
	}
	return address, checkLoopback(address)
}

func checkLoopback(address netip.AddrPort) error {
	if !address.Addr().IsLoopback() {
		return fmt.Errorf("%s is not a loopback address, and other hosts could use the tunnel through it; use 127.0.0.1", address.Addr())
	}
	return nil
}

type target struct {
	host string // a name or an address
	port uint16
}

// validHost matches host names and addresses, and excludes characters that could corrupt a log or a response.
var validHost = regexp.MustCompile(`^[A-Za-z0-9_.:-]{1,254}$`)

func parseTarget(s string) (target, error) {
	host, portText, _ := net.SplitHostPort(s) // both are empty after an error
	port, err := strconv.ParseUint(portText, 10, 16)
	if err != nil || port == 0 || !validHost.MatchString(host) {
		return target{}, fmt.Errorf("invalid destination %.80q: want HOST:PORT", s)
	}
	return target{host, uint16(port)}, nil
}

func (t target) String() string { return net.JoinHostPort(t.host, strconv.Itoa(int(t.port))) }
