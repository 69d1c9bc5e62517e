package access

import (
	"fmt"
	"net/netip"
	"testing"
	"time"
)

// A source is locked out after Limit failures, until Lockout has passed since the last failure.
func TestFailureCounter(t *testing.T) {
	start := time.Unix(1e9, 0)
	c := FailureCounter{Limit: 3, Lockout: 10 * time.Minute}
	wantWait := func(source string, after, want time.Duration) {
		t.Helper()
		if got := c.Begin(source, start.Add(after)); got != want {
			t.Errorf("Begin(%q) after %v = %v, want %v", source, after, got, want)
		}
	}
	for i := range 3 {
		wantWait("anna", time.Duration(i)*time.Minute, 0)
	}
	wantWait("anna", 3*time.Minute, 9*time.Minute)
	wantWait("bob", 3*time.Minute, 0)
	wantWait("anna", 12*time.Minute, 0)

	// A success clears the failures.
	c.Succeed("anna")
	for range 3 {
		wantWait("anna", 12*time.Minute, 0)
	}
	wantWait("anna", 12*time.Minute, 10*time.Minute)
}

// Failures of many sources lock nobody out, and take bounded memory.
func TestFailureCounterIsBounded(t *testing.T) {
	start := time.Unix(1e9, 0)
	c := FailureCounter{Limit: 3, Lockout: 10 * time.Minute}
	for i := range maxSources + 100 {
		if wait := c.Begin(fmt.Sprint(i), start.Add(time.Duration(i))); wait != 0 {
			t.Fatalf("Begin of source %d = %v, want 0", i, wait)
		}
	}
	if len(c.bySource) != maxSources {
		t.Errorf("%d sources are kept, want %d", len(c.bySource), maxSources)
	}
	if n := c.Failures(fmt.Sprint(maxSources), start); n != 1 {
		t.Errorf("a recent source has %d failures, want 1", n)
	}
	if n := c.Failures("1", start); n != 0 {
		t.Errorf("an early source has %d failures, want it forgotten", n)
	}

	if wait := c.Begin("x", start.Add(time.Hour)); wait != 0 {
		t.Errorf("Begin an hour later = %v, want 0", wait)
	}
	if len(c.bySource) != 1 {
		t.Errorf("an hour later, %d sources are kept, want only the new source", len(c.bySource))
	}
}

func TestCanceledAttemptIsNoFailure(t *testing.T) {
	c := FailureCounter{Limit: 1, Lockout: 10 * time.Minute}
	for i := range 20 {
		if wait := c.Begin("anna", time.Unix(1e9, 0)); wait != 0 {
			t.Errorf("Begin after %d canceled attempts = %v, want 0", i, wait)
		}
		c.Cancel("anna")
	}
}

func TestMinutesRoundsUp(t *testing.T) {
	for d, want := range map[time.Duration]string{
		time.Second:      "1 minute",
		time.Minute:      "1 minute",
		time.Minute + 1:  "2 minutes",
		10 * time.Minute: "10 minutes",
	} {
		if got := Minutes(d); got != want {
			t.Errorf("Minutes(%v) = %q, want %q", d, got, want)
		}
	}
}

// One host has any address of its network. The addresses of a LAN are separate hosts.
func TestHostOf(t *testing.T) {
	for _, c := range []struct {
		name string
		a, b string
		same bool
	}{
		{name: "one global /64", a: "2001:db8::1", b: "2001:db8::bad:2", same: true},
		{name: "IPv4-mapped", a: "192.0.2.1", b: "::ffff:192.0.2.1", same: true},
		{name: "with a zone", a: "fe80::1%eth0", b: "fe80::1", same: true},
		{name: "another global /64", a: "2001:db8::1", b: "2001:db8:0:1::1"},
		{name: "IPv4", a: "192.0.2.1", b: "192.0.2.2"},
		{name: "link-local", a: "fe80::1", b: "fe80::2"},
		{name: "unique local", a: "fd00::1", b: "fd00::2"},
	} {
		a, b := hostOf(netip.MustParseAddr(c.a)), hostOf(netip.MustParseAddr(c.b))
		if (a == b) != c.same {
			t.Errorf("%s: hostOf(%s) = %v and hostOf(%s) = %v, want the same host: %v", c.name, c.a, a, c.b, b, c.same)
		}
	}
}
