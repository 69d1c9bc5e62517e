package model

import (
	"strings"
	"testing"
)

func TestParseBalancers(t *testing.T) {
	all, err := ParseBalancers("kiosk=lb.example.org:51820, sales=[2001:db8::1]:1")
	if err != nil || all.For("sales") != "[2001:db8::1]:1" || all.For("other") != "" {
		t.Errorf("%v, %v", all, err)
	}
	for _, s := range []string{"kiosk", "kiosk=lb", "kiosk=lb:0", "=lb:1", "a=lb:1,a=lb:2", "a=[fe80::1%eth0]:1", "a=l\nb:1", "a=[l:b]:1"} {
		if _, err := ParseBalancers(s); err == nil {
			t.Errorf("%q is valid", s)
		}
	}
}

// wg-quick runs as root, and expands the words of a DNS line in a shell.
func FuzzParseDNS(f *testing.F) {
	for _, s := range []string{"10.0.0.1, fd00::1 lan", "lan\nPostUp=id", "fe80::1%$(id)", "lan\n", "*"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		if all, _ := ParseDNS(s); strings.Trim(strings.ToLower(strings.Join(all, "")), "abcdefghijklmnopqrstuvwxyz0123456789.:-_~") != "" {
			t.Errorf("accepted %q", all)
		}
	})
}
