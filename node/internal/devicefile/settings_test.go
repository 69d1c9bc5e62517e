package devicefile

import (
	"fmt"
	"net/netip"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
)

func forwardingSettings() Settings {
	return Settings{
		Names: model.DNS{Forward: true, Domain: "mesh.test"},
		Inner: []netip.Addr{netip.MustParseAddr("100.64.0.1"), netip.MustParseAddr("fd00::1")},
	}
}

func TestDefaultDNS(t *testing.T) {
	type input struct {
		Settings
		file model.DeviceFile
		own  []model.BranchNetwork
	}
	lan := netip.MustParsePrefix("10.0.0.0/8")
	everything := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
	for name, tt := range map[string]struct {
		change    func(*input)
		dns, note string
		outdated  bool // a file that was written with the default resolver
	}{
		"default":         {func(*input) {}, "[100.64.0.1]", api.NoteResolvconf, false},
		"phone":           {func(in *input) { in.file.Kind = "android" }, "[100.64.0.1]", "", false},
		"explicit routes": {func(in *input) { in.file.AllowedIPs = everything }, "[100.64.0.1]", api.NoteResolvconf, false},
		"no resolver":     {func(in *input) { in.file.DefaultDNS = false }, "[]", api.NoteNoDNS, false},
		"closed rules":    {func(in *input) { in.Closed = true }, "[]", api.NoteNoDNS, true},
		"split":           {func(in *input) { in.file.AllowedIPs = []netip.Prefix{lan} }, "[]", "", true},
		"only IPv6":       {func(in *input) { in.file.AllowedIPs = everything[1:] }, "[]", "", true},
		"--dns none":      {func(in *input) { in.file.DNS = "none" }, "[]", "", true},
		"off":             {func(in *input) { in.Names.Forward = false }, "[]", "", true},
		"device-dns":      {func(in *input) { in.DNS = "10.0.0.53" }, "[10.0.0.53]", api.NoteResolvconf, true},
		"on": {
			func(in *input) { in.Names.Forward, in.Names.Inside = false, true },
			"[100.64.0.1 fd00::1 mesh.test]", api.NoteResolvconf, true,
		},
		"branch": {
			func(in *input) { in.file.AllowedIPs, in.own = everything, []model.BranchNetwork{{Prefix: lan}} },
			"[]", "", true,
		},
	} {
		in := input{Settings: forwardingSettings(), file: model.DeviceFile{Endpoint: "a:1", DefaultDNS: true}}
		tt.change(&in)
		dns, note := fmt.Sprint(in.FileContents(in.file, in.own).DNS), ""
		for _, c := range in.DNSNotes(in.file, in.own) {
			note += c.Name
		}
		if outdated := in.Outdated(in.file, in.own); dns != tt.dns || note != tt.note || outdated != tt.outdated {
			t.Errorf("%s: DNS %s, note %q, outdated %v", name, dns, note, outdated)
		}
	}
}
