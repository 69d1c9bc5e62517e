//go:build lab && !race

package admin_test

import (
	"testing"
	"time"
)

// TestBrowserSlowDevice has an operator find out that a device loses packets, and limit its speed.
func TestBrowserSlowDevice(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	client := s.connect("till", g.CLI("device", "add", "till"))
	client.Loss(0, 20)
	client.Ping(inner, 10*time.Millisecond)
	p := s.user(g, "anna", "operator")

	p.click("Devices")
	p.inspect("packet loss", "just now", "kb/s")
	p.click("Select till", "Limit speed")
	p.fill("Download limit", "20M")
	p.inspect("Limit the speed of 1 device")
	p.click("Save limits")
	p.see("Changed the limits of 1 device.")

	p.goTo("devices/till")
	p.click("Edit")
	p.fill("Upload limit", "2M")
	p.click("Save")
	p.see("20 Mb/s", "2 Mb/s")
	p.click("Ping")
	p.inspect("Upload loss", "of 20 pings from berlin were answered")
	p.click("Plots")
	p.inspect("Upload loss", "the slowest handshake", "direct, MTU 1420")
	p.goTo("history")
	p.inspect("Busiest devices", "till")
}
