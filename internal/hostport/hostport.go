// Package hostport parses the addresses and host names that people write.
package hostport

import (
	"fmt"
	"net"
	"strconv"
	"strings"
)

// Split splits host:port into host and port. It also accepts a bare port without a colon.
func Split(s string) (host string, port uint16, err error) {
	if !strings.Contains(s, ":") {
		s = ":" + s
	}
	host, text, err := net.SplitHostPort(s)
	if err != nil {
		return "", 0, err
	}
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not a port", text)
	}
	return host, uint16(n), nil
}

// InvalidInName reports whether r is forbidden in the name of a host or a gateway.
func InvalidInName(r rune) bool {
	letter := (r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z')
	digit := r >= '0' && r <= '9'
	return !letter && !digit && !strings.ContainsRune("-_.", r)
}
