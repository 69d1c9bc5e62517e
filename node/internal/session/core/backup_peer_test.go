package core

import (
	"net/netip"
	"strings"
	"testing"
	"time"
)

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
			t.Errorf("%s: action %d, want %d", name, got, c.want)
		}
	}
}

func addresses(text string) (all []netip.Addr) {
	for s := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParseAddr(s))
	}
	return all
}

func TestHasMoved(t *testing.T) {
	for wasIsSession, want := range map[string]bool{
		"10.2.0.7 198.51.100.7 10.2.0.7":     true,
		"10.2.0.7 198.51.100.7 198.51.100.7": false, // the session has followed
		"10.2.0.7 10.2.0.7 10.0.0.40":        false, // a new port, behind a balancer
		"10.2.0.7 198.51.100.7 2001:db8::7":  false,
	} {
		a := addresses(wasIsSession)
		if hasMoved(a[0], a[1], a[2], false) != want || hasMoved(a[0], a[1], a[2], true) != want {
			t.Errorf("%s: want %t", wasIsSession, want)
		}
		if hasMoved(netip.Addr{}, a[1], a[2], false) || (a[0] != a[1] && hasMoved(netip.Addr{}, a[1], a[2], true) != want) {
			t.Errorf("%s, after the path has closed: want %t if the session is silent, otherwise false", wasIsSession, want)
		}
	}
}
