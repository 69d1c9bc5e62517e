package service

import (
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/monitor/verdict"
)

// fileNotes returns [api.Enrolment.Notes] for a device with the file f and the networks own. name is the device's name, or "NAME"
// for several devices.
func (s *Service) fileNotes(settings fileSettings, f cluster.DeviceFile, own []cluster.BranchNetwork, name string) []api.Check {
	notes := settings.dnsNotes(f, own)
	entry := settings.gateways.entryOf(f)
	if g := settings.gateways.byEndpoint(f.Endpoint); !g.Node.IsZero() {
		entry.Balancer = s.sessions.BalancerOf(g.Node)
	}
	if c, atRisk := verdict.OfNewFile(f, entry); atRisk {
		c.Hint = strings.ReplaceAll(c.Hint, "NAME", name)
		notes = append(notes, c)
	}
	return notes
}

// dnsNotes returns the notes on a file's DNS line, or on its absence.
func (s fileSettings) dnsNotes(f cluster.DeviceFile, own []cluster.BranchNetwork) []api.Check {
	if len(s.enrolment(f, own).DNS) > 0 {
		if !clientkind.Of(f.Kind).RunsWGQuick {
			return nil
		}
		return []api.Check{{
			Name: api.NoteResolvconf, Result: api.OK, Text: "wg-quick needs the program resolvconf for the file's DNS line",
			Hint: "if the device has no resolvconf, install the package openresolv there, or delete that line",
		}}
	}
	// With the name server off, somebody has decided against it.
	if !s.names.Forward || !s.lacksResolver(f, own) {
		return nil
	}
	why, hint := "no resolver answers this gateway", "set resolvers with `gatemesh dns set --resolvers`, and renew the file"
	if s.closed {
		why, hint = "the rules deny the internet by default", "run `gatemesh dns set --inside on`, and renew the file"
	}
	return []api.Check{{
		Name: api.NoteNoDNS, Result: api.Warn, Hint: hint,
		Text: "the file names no resolver, because " + why + "; the device's own may be unreachable through the tunnel",
	}}
}

// entryOf describes what is at a file's endpoint. It leaves Balancer zero.
func (all fileGateways) entryOf(f cluster.DeviceFile) verdict.Entry {
	ip, _ := parseEndpoint(f.Endpoint)
	holders := 0
	for _, g := range all {
		if slices.Contains(g.Virtual, ip) {
			holders++
		}
	}
	foreign := all.byEndpoint(f.Endpoint).Node.IsZero() && f.Gateway.IsZero() && !f.AtPublicName
	return verdict.Entry{Gateways: len(all), Holders: holders, Unknown: foreign && holders == 0}
}
