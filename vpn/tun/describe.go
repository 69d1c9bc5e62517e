package tun

import (
	"fmt"
	"net"
	"strings"
)

// maxDescribed limits the lines per section of Describe: a router may have a million routes.
const maxDescribed = 1000

// section is one section of Describe's output: a title and the function that reads its lines.
type section struct {
	title string
	read  func() ([]string, error)
}

// Describe returns a human-readable report of the host's interfaces and, on Linux, its kernel version, routes and forwarding
// settings. If h comes from a Kernel, it adds the gateway's own firewall rules. Read errors appear in the text.
func Describe(h Host) string {
	var b strings.Builder
	for _, s := range append([]section{{"interfaces", describeInterfaces}}, hostSections(h)...) {
		lines, err := s.read()
		if more := len(lines) - maxDescribed; more > 0 {
			lines = append(lines[:maxDescribed], fmt.Sprintf("and %d more", more))
		}
		if err != nil {
			lines = append(lines, "error: "+err.Error())
		}
		fmt.Fprintf(&b, "# %s\n%s\n\n", s.title, strings.Join(lines, "\n"))
	}
	return b.String()
}

func describeInterfaces() (lines []string, err error) {
	all, err := net.Interfaces()
	for _, i := range all[:min(len(all), maxDescribed)] {
		addresses, _ := i.Addrs() // fails if the interface was just removed
		lines = append(lines, fmt.Sprintf("%s mtu %d %s %s", i.Name, i.MTU, i.Flags, addresses))
	}
	return lines, err
}
