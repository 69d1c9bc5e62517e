package agent

import (
	"fmt"
	"strings"
	"time"
)

// WireGuard dates each handshake initiation, and a gateway drops an initiation that is older than the device's last one (WireGuard
// paper, section 5.1). So a device whose clock has gone back gets no answer. Each device request states the device's time, and the
// gateway then resets its record of the device's clock.

// markConnected records that the device is connected at the given time. The precision is a minute, to spare the disk.
func (s *State) markConnected(now time.Time) { s.LastConnected = now.UTC().Truncate(time.Minute) }

// clockIsBehind reports whether the device is known to have connected at a later time than its clock shows.
func (a *Agent) clockIsBehind() bool { return a.options.Now().Before(a.store.State().LastConnected) }

// blameClock corrects the reason for a failed search round if the device's clock explains why no gateway has answered.
func (a *Agent) blameClock(reason string) string {
	if !a.clockIsBehind() {
		return reason
	}
	for _, silence := range []string{reasonNoAnswer, reasonRefused} {
		if rest, ok := strings.CutPrefix(reason, silence); ok {
			return fmt.Sprintf("this device's clock is before its last connection at %s, so gateways ignore its handshakes; "+
				"set the clock, or let the client reach a gateway's TCP port%s", a.store.State().LastConnected.Format(time.RFC3339), rest)
		}
	}
	return reason
}
