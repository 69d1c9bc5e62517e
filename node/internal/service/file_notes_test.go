package service

import (
	"fmt"
	"net/netip"
	"testing"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

func forwardingSettings() fileSettings {
	return fileSettings{
		names: cluster.DNS{Forward: true, Domain: "mesh.test"},
		inner: []netip.Addr{netip.MustParseAddr("100.64.0.1"), netip.MustParseAddr("fd00::1")},
	}
}

func TestDefaultDNS(t *testing.T) {
	type input struct {
		fileSettings
		file cluster.DeviceFile
		own  []cluster.BranchNetwork
	}
	lan, everything := netip.MustParsePrefix("10.0.0.0/8"), defaultRoutes
	for name, tt := range map[string]struct {
		change    func(*input)
		dns, note string
		outdated  bool // a file that was written with the default resolver
	}{
		"default":         {func(*input) {}, "[100.64.0.1]", api.NoteResolvconf, false},
		"phone":           {func(in *input) { in.file.Kind = "android" }, "[100.64.0.1]", "", false},
		"explicit routes": {func(in *input) { in.file.AllowedIPs = everything }, "[100.64.0.1]", api.NoteResolvconf, false},
		"no resolver":     {func(in *input) { in.file.DefaultDNS = false }, "[]", api.NoteNoDNS, false},
		"closed rules":    {func(in *input) { in.closed = true }, "[]", api.NoteNoDNS, true},
		"split":           {func(in *input) { in.file.AllowedIPs = []netip.Prefix{lan} }, "[]", "", true},
		"only IPv6":       {func(in *input) { in.file.AllowedIPs = everything[1:] }, "[]", "", true},
		"--dns none":      {func(in *input) { in.file.DNS = "none" }, "[]", "", true},
		"off":             {func(in *input) { in.names.Forward = false }, "[]", "", true},
		"device-dns":      {func(in *input) { in.dns = "10.0.0.53" }, "[10.0.0.53]", api.NoteResolvconf, true},
		"on": {
			func(in *input) { in.names.Forward, in.names.Inside = false, true },
			"[100.64.0.1 fd00::1 mesh.test]", api.NoteResolvconf, true,
		},
		"branch": {
			func(in *input) { in.file.AllowedIPs, in.own = everything, []cluster.BranchNetwork{{Prefix: lan}} },
			"[]", "", true,
		},
	} {
		in := input{fileSettings: forwardingSettings(), file: cluster.DeviceFile{Endpoint: "a:1", DefaultDNS: true}}
		tt.change(&in)
		dns, note := fmt.Sprint(in.enrolment(in.file, in.own).DNS), ""
		for _, c := range in.dnsNotes(in.file, in.own) {
			note += c.Name
		}
		if outdated := in.outdated(in.file, in.own); dns != tt.dns || note != tt.note || outdated != tt.outdated {
			t.Errorf("%s: DNS %s, note %q, outdated %v", name, dns, note, outdated)
		}
	}
}

func TestDefaultDNSOfAClient(t *testing.T) {
	configs := configsOf(0, "192.0.2.1:7")
	settings := forwardingSettings()
	settings.gateways = configs.settings.gateways
	configs.settings.fileSettings = settings
	check := func(f cluster.DeviceFile, want string) {
		t.Helper()
		if config, _ := configs.For(cluster.Device{}, f); fmt.Sprint(config.DNS, config.Domains) != want {
			t.Errorf("%+v: %v %v, want %s", f, config.DNS, config.Domains, want)
		}
	}
	check(cluster.DeviceFile{Endpoint: "192.0.2.1:7"}, "[100.64.0.1] []")
	check(cluster.DeviceFile{Endpoint: "192.0.2.1:7", Imported: true}, "[] []")
	configs.settings.noResolver = true
	check(cluster.DeviceFile{Endpoint: "192.0.2.1:7", DefaultDNS: true}, "[] []")
}
