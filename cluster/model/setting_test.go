package model

import (
	"slices"
	"strings"
	"testing"
)

func FuzzParseAdminNames(f *testing.F) {
	for text, want := range map[string]string{
		"VPN.example.com., gw1 ::ffff:192.0.2.1": "vpn.example.com gw1 192.0.2.1", "*.vpn.example.com": "*.vpn.example.com",
		"*.com": "", "*.192.0.2.1": "", ".example.com": "", "a.*.com": "", "0.0.0.0": "", "10.0.0.0/8": "", "a:443": "",
		"a.localhost": "", "1.2.3": "", strings.Repeat("a,", maxAdminNames+1): "",
	} {
		if got, err := ParseAdminNames(text); strings.Join(got, " ") != want || (err != nil) != (want == "") {
			f.Errorf("ParseAdminNames(%q) = %q, %v, want %q", text, got, err, want)
		}
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		names, _ := ParseAdminNames(text)
		if again, err := ParseAdminNames(strings.Join(names, ",")); err != nil || !slices.Equal(again, names) {
			t.Errorf("%q becomes %q, then %q, %v", text, names, again, err)
		}
	})
}
