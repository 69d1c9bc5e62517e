package model

import "testing"

func FuzzParseVirtualAddresses(f *testing.F) {
	for text, valid := range map[string]bool{
		"192.0.2.9/24@paris, 2001:DB8::9/64 192.0.2.0/32": true,
		"192.0.2.9":                      false,
		"192.0.2.9/24@":                  false,
		"192.0.2.255/24":                 false,
		"169.254.0.9/16":                 false,
		"192.0.2.9/24@a, 192.0.2.9/24@b": false,
	} {
		if _, err := ParseVirtualAddresses(text); (err == nil) != valid {
			f.Errorf("%q: error %v, want valid: %v", text, err, valid)
		}
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		all, _ := ParseVirtualAddresses(text)
		for _, v := range all {
			if again, _ := ParseVirtualAddress(v.String()); again != v {
				t.Errorf("%v reads as %v", v, again)
			}
		}
	})
}
