package model

import (
	"strings"
	"testing"
)

func TestParseBalancers(t *testing.T) {
	all, err := ParseBalancers("kiosk=lb.example.org:51820, sales=[2001:db8::1]:1")
	check(t, err)
	for tags, want := range map[Tags]string{"sales": "[2001:db8::1]:1", "other": ""} {
		if got := all.For(tags); got != want {
			t.Errorf("For(%q) = %q, want %q", tags, got, want)
		}
	}
	for _, s := range []string{"kiosk", "kiosk=lb", "kiosk=lb:0", "=lb:1", "a=lb:1,a=lb:2", "a=[fe80::1%eth0]:1", "a=l\nb:1", "a=[l:b]:1"} {
		if _, err := ParseBalancers(s); err == nil {
			t.Errorf("ParseBalancers(%q) succeeded, want an error", s)
		}
	}
}

// wg-quick runs as root, and expands the words of a DNS line in a shell.
func FuzzParseDNS(f *testing.F) {
	for _, s := range []string{"10.0.0.1, fd00::1 lan", "lan\nPostUp=id", "fe80::1%$(id)", "lan\n", "*"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		const harmless = "abcdefghijklmnopqrstuvwxyz0123456789.:-_~"
		all, _ := ParseDNS(s)
		if strings.Trim(strings.ToLower(strings.Join(all, "")), harmless) != "" {
			t.Errorf("ParseDNS(%q) = %q, want only characters of %q", s, all, harmless)
		}
	})
}
