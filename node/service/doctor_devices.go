package service

import (
	"fmt"

	"gatemesh/node/api"
	"gatemesh/vpn"
)

// maxDeviceChecks keeps the status readable after a power cut has set back the clocks of a whole site.
const maxDeviceChecks = 5

// checkDevices reports the alarms of devices.
func (s *Service) checkDevices() (all []api.Check) {
	if text := s.sessions.Expiring(); text != "" {
		all = append(all, api.Check{
			Name: "expiry", Result: api.Warn, Text: text,
			Hint: "see `gatemesh device list`, and renew with `gatemesh device set NAME --expires 90d`",
		})
	}
	alarms := s.sessions.Alarms()
	for i, a := range alarms {
		c := api.Check{Name: "devices", Result: api.Warn}
		switch {
		case i == maxDeviceChecks:
			c.Text, c.Hint = fmt.Sprintf("further problems of devices: %d", len(alarms)-i), "`gatemesh device list` marks them"
			return append(all, c)
		case a.Problem == api.ClockWentBack:
			c.Text = fmt.Sprintf("device %s is locked out: its clock went back, so its handshakes look like replays", a.Name)
			c.Hint = fmt.Sprintf("`gatemesh device reset-clock %s` lets it connect again", a.Name)
		default:
			c.Text = fmt.Sprintf("device %s is used at two addresses at once: %s and %s", a.Name, vpn.AddrText(a.Addresses[0]), vpn.AddrText(a.Addresses[1]))
			c.Hint = fmt.Sprintf("give each machine its own file with `gatemesh device add`; if one is not yours, `gatemesh device rekey %s`", a.Name)
		}
		all = append(all, c)
	}
	return all
}
