package tun

import (
	"fmt"
	"net"
	"strings"
)

// maxDescribed bounds the lines of one section: a router may have a million routes.
const maxDescribed = 1000

// section is a heading of Describe, and what reads its lines.
type section struct {
	title string
	read  func() ([]string, error)
}

// Describe returns the host's interfaces for people to read, and on Linux its kernel, routes and settings for forwarding. With
// the Host of a Kernel it adds the firewall rules that the gateway has made, and no others. What cannot be read
// is said in the text.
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
		addresses, _ := i.Addrs() // it has vanished meanwhile
		lines = append(lines, fmt.Sprintf("%s mtu %d %s %s", i.Name, i.MTU, i.Flags, addresses))
	}
	return lines, err
}
