package core

import (
	"net/netip"
	"testing"
	"time"
)

// A gateway that hears a device's backup peer decides whether to start a handshake with the device.
func TestPresenceDecision(t *testing.T) {
	for name, c := range map[string]struct {
		presenceFacts
		want presenceAction
	}{
		"nobody serves it":                  {presenceFacts{}, dialNow},
		"it would not follow":               {presenceFacts{booted: true, fixed: true}, ignorePresence},
		"a late backup peer":                {presenceFacts{booted: true, late: true}, awaitKeepalive},
		"in a burst":                        {presenceFacts{booted: true, queued: true}, awaitBurst},
		"after a long burst":                {presenceFacts{age: time.Minute, waited: time.Minute}, dialNow},
		"served":                            {presenceFacts{booted: true, served: true}, ignorePresence},
		"its handshake is under way":        {presenceFacts{booted: true, answered: true}, decideAgain},
		"the response was lost":             {presenceFacts{booted: true, answered: true, age: answeredWait}, dialNow},
		"no path to its last gateway yet":   {presenceFacts{awaitsLast: true}, decideAgain},
		"no path to its last gateway":       {presenceFacts{awaitsLast: true, age: lastPathWait}, dialNow},
		"a keepalive on the outranked side": {presenceFacts{outranked: true}, ignorePresence},
		"a boot on the outranked side":      {presenceFacts{booted: true, outranked: true}, dialNow},
		"this gateway may not act yet":      {presenceFacts{held: true}, decideAgain},
		"this gateway may not act for long": {presenceFacts{held: true, age: time.Minute}, ignorePresence},
	} {
		if got := c.decide(); got != c.want {
			t.Errorf("%s: decide() = %d, want %d", name, got, c.want)
		}
	}
}

// A new address of a backup peer shows that the device has moved to another network, and has left its session behind.
func TestHasMoved(t *testing.T) {
	addr := netip.MustParseAddr
	was := addr("10.2.0.7") // the backup peer's previous address
	elsewhere := addr("198.51.100.7")
	for _, c := range []struct {
		name    string
		is      netip.Addr // the backup peer's address
		session netip.Addr
		want    bool
	}{
		{name: "the session stays behind", is: elsewhere, session: was, want: true},
		{name: "the session has followed", is: elsewhere, session: elsewhere},
		{name: "a new port behind a balancer", is: was, session: addr("10.0.0.40")},
		{name: "the session uses IPv6", is: elsewhere, session: addr("2001:db8::7")},
	} {
		t.Run(c.name, func(t *testing.T) {
			check := func(was netip.Addr, silent, want bool) {
				t.Helper()
				if got := hasMoved(was, c.is, c.session, silent); got != want {
					t.Errorf("hasMoved(%v, %v, %v, silent %t) = %t, want %t", was, c.is, c.session, silent, got, want)
				}
			}
			const heard, silent = false, true
			check(was, heard, c.want)
			check(was, silent, c.want)

			// After the path has closed, the previous address is unknown. Then only a silent session has moved.
			check(netip.Addr{}, heard, false)
			if c.is != was {
				check(netip.Addr{}, silent, c.want)
			}
		})
	}
}
