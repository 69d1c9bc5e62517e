package access

import (
	"fmt"
	"net/netip"
	"testing"
	"time"
)

func TestFailureCounter(t *testing.T) {
	at := time.Unix(1e9, 0)
	tr := FailureCounter{Limit: 3, Lockout: 10 * time.Minute}
	for i := range 3 {
		if wait := tr.Begin("anna", at.Add(time.Duration(i)*time.Minute)); wait != 0 {
			t.Fatalf("try %d: wait %v", i, wait)
		}
	}
	if wait := tr.Begin("anna", at.Add(3*time.Minute)); wait != 9*time.Minute {
		t.Errorf("locked for %v", wait)
	}
	if wait := tr.Begin("bob", at.Add(3*time.Minute)); wait != 0 {
		t.Errorf("another is locked for %v", wait)
	}
	if wait := tr.Begin("anna", at.Add(12*time.Minute)); wait != 0 {
		t.Errorf("after the Lockout: %v", wait)
	}
	tr.Succeed("anna")
	for i := range 3 {
		if tr.Begin("anna", at.Add(12*time.Minute)) != 0 {
			t.Errorf("a right one does not clear the wrong ones: %d", i)
		}
	}
	if tr.Begin("anna", at.Add(12*time.Minute)) == 0 {
		t.Error("not locked again")
	}

	// Many names lock nobody, and what is kept of them is bounded.
	tr = FailureCounter{Limit: 3, Lockout: 10 * time.Minute}
	for i := range maxSources + 100 {
		if wait := tr.Begin(fmt.Sprint(i), at.Add(time.Duration(i))); wait != 0 {
			t.Fatalf("%d: wait %v", i, wait)
		}
	}
	if one := tr.Failures(fmt.Sprint(maxSources), at); one != 1 || len(tr.bySource) != maxSources {
		t.Errorf("%d wrong, %d names are kept", one, len(tr.bySource))
	}
	if tr.Failures("1", at) != 0 {
		t.Error("the oldest is not the one that is forgotten")
	}
	if tr.Begin("x", at.Add(time.Hour)) != 0 || len(tr.bySource) != 1 {
		t.Errorf("an hour later: %v", tr.bySource)
	}
	// What was not decided does not count.
	tr = FailureCounter{Limit: 1, Lockout: 10 * time.Minute}
	for range 20 {
		if tr.Begin("anna", at) != 0 {
			t.Error("counted")
		}
		tr.Cancel("anna")
	}
	for _, c := range []struct {
		d    time.Duration
		want string
	}{
		{time.Second, "1 minute"},
		{time.Minute, "1 minute"},
		{time.Minute + 1, "2 minutes"},
		{10 * time.Minute, "10 minutes"},
	} {
		if got := Minutes(c.d); got != c.want {
			t.Errorf("%v: %s", c.d, got)
		}
	}
}

// One host has any address of its network. The addresses of a LAN are separate hosts.
func TestHostOf(t *testing.T) {
	for same, pairs := range map[bool]map[string]string{
		true:  {"2001:db8::1": "2001:db8::bad:2", "192.0.2.1": "::ffff:192.0.2.1", "fe80::1%eth0": "fe80::1"},
		false: {"2001:db8::1": "2001:db8:0:1::1", "192.0.2.1": "192.0.2.2", "fe80::1": "fe80::2", "fd00::1": "fd00::2"},
	} {
		for first, second := range pairs {
			if (hostOf(netip.MustParseAddr(first)) == hostOf(netip.MustParseAddr(second))) != same {
				t.Errorf("%s and %s are one host: want %v", first, second, same)
			}
		}
	}
}
