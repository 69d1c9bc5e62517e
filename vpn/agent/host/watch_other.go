//go:build !linux

package host

import (
	"context"
	"net"
	"slices"
	"time"
)

// Watch calls changed whenever the host's addresses or its default routes have changed, until ctx ends; then it returns
// nil. The interface named ignore does not count. It looks once a second.
func Watch(ctx context.Context, ignore string, changed func()) error {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	last := describeNetwork(ignore)
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		if now := describeNetwork(ignore); !slices.Equal(now, last) {
			last = now
			changed()
		}
	}
}

// describeNetwork lists the host's addresses and the sources of its default routes. What cannot be read is left out.
func describeNetwork(ignore string) (lines []string) {
	interfaces, _ := net.Interfaces()
	for _, i := range interfaces {
		if i.Name == ignore || i.Flags&net.FlagRunning == 0 {
			continue
		}
		addresses, _ := i.Addrs()
		for _, a := range addresses {
			if n, ok := a.(*net.IPNet); ok && n.IP.IsGlobalUnicast() {
				lines = append(lines, i.Name+" "+n.String())
			}
		}
	}
	for _, remote := range []string{"203.0.113.1:9", "[2001:db8::1]:9"} {
		if conn, err := net.Dial("udp", remote); err == nil { // selects a route and sends nothing
			source, _, _ := net.SplitHostPort(conn.LocalAddr().String())
			lines = append(lines, "source "+source)
			_ = conn.Close()
		}
	}
	slices.Sort(lines)
	return lines
}
