package host

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/host"
)

// forwarderFiles are the patterns of the files that name the host's name servers, or the servers behind a local cache.
var forwarderFiles = []string{
	resolvConf, resolvedUplinkConf, "/run/NetworkManager/no-stub-resolv.conf", "/run/dnsmasq/resolv.conf",
	"/etc/resolv.dnsmasq*", "/etc/dnsmasq-resolv.conf", "/etc/dnsmasq.conf", "/etc/dnsmasq.d/*",
	"/etc/unbound/unbound.conf.d/*.conf",
}

// Uplinks returns the host's uplinks. The first is the uplink at which the host's routes decide. Uplinks skips the
// interface whose name is in the ignore parameter. The uplinks' sockets get the given SO_MARK, unless it is 0; that
// alone needs privileges.
func Uplinks(ignore string, mark uint32) []Uplink {
	read, _ := host.ReadNetwork() // fails while the network changes, and the change causes another call
	all := networkOf(read, ignore).uplinks()
	var configured []netip.Addr
	for _, pattern := range forwarderFiles {
		paths, _ := filepath.Glob(pattern) // the patterns are valid
		for _, path := range paths {
			configured = append(configured, forwarders(withoutTunnel(readForwarderFile(path)))...)
		}
	}
	for i, u := range all {
		servers := slices.Concat(configured, u.NameServers)
		if i > 0 { // the configured servers probably belong to the preferred uplink
			servers = slices.Concat(u.NameServers, configured)
		}
		all[i].NameServers = nil
		all[i].Dial = dialThrough(u.Name, mark)
		for _, a := range servers {
			if len(all[i].NameServers) < maxNameServers && !slices.Contains(all[i].NameServers, a) {
				all[i].NameServers = append(all[i].NameServers, a)
			}
		}
	}
	return all
}

// readForwarderFile returns the content of a file, or "" if that is unreadable or large, as a list of blocked names is.
func readForwarderFile(path string) string {
	const maxSize = 256 << 10 // bytes
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() || info.Size() > maxSize {
		return ""
	}
	content, _ := os.ReadFile(path)
	return string(content)
}

// dialThrough returns an Uplink.Dial for the named interface; "": the routes decide.
func dialThrough(link string, mark uint32) func(ctx context.Context, network, address string) (net.Conn, error) {
	return (&net.Dialer{Control: func(_, address string, c syscall.RawConn) (err error) {
		to, _ := netip.ParseAddrPort(address) // package net passes a literal address
		failure := c.Control(func(fd uintptr) {
			if mark != 0 {
				err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_MARK, int(mark))
			}
			if link != "" && !to.Addr().IsLoopback() {
				err = errors.Join(err, unix.BindToDevice(int(fd), link))
			}
		})
		return errors.Join(failure, err)
	}}).DialContext
}
