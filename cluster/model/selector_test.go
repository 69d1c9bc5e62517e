package model

import (
	"reflect"
	"testing"
)

var selectorTexts = map[string]string{ // what is written, and how it is shown; "": refused
	"anna": "anna", "device:anna:icmp": "anna:icmp", "device:any": "device:any", "device:tag:tcp": "device:tag:tcp",
	"device:10.0.0.1": "device:10.0.0.1", "tag:tcp": "tag:tcp", "gateways:tcp/8443": "gateways:tcp/8443",
	"network:servers:udp/53,tcp/3389,443,443,icmp": "network:servers:icmp,tcp/443,3389,udp/53",
	"any:tcp,tcp/8000-8100":                        "any:tcp,tcp/8000-8100",
	"group:ldap/cn=a b,dc=c:tcp/22":                "group:ldap/cn=a%20b,dc=c:tcp/22", "user:anna@example.org": "user:anna@example.org",
	"10.0.0.5/32:tcp/1": "10.0.0.5:tcp/1", "fd00::5:443": "fd00::5:443", "[fd00::/64]": "fd00::/64", "[fd00::5]:udp/53": "[fd00::5]:udp/53",

	"": "", "anna:": "", "anna:443": "", "anna:tcp/0": "", "anna:tcp/65536": "", "anna:tcp/2-1": "", "anna:icmp/8": "", "anna:icmp,80": "",
	"tag:": "", "tag:Big": "", "team:x:tcp": "", "group:": "", "user:ldap/": "", "user:%zz": "", "10.0.0.5/24": "", "10.0.0.0/33": "", "fd00::5:tcp/443": "", "[fd00::5": "", "[anna]": "",
	"fe80::1%eth0": "", "::ffff:10.0.0.1": "", "anna@1": "", "an na": "",
}

func TestParseSelector(t *testing.T) {
	for text, want := range selectorTexts {
		if s, err := ParseSelector(text); (err != nil) != (want == "") || (err == nil && s.String() != want) {
			t.Errorf("%q is read as %q, %v; want %q", text, s, err, want)
		}
	}
}

// A selector is stored as its text, which must mean the same when it is read again.
func FuzzParseSelector(f *testing.F) {
	for text := range selectorTexts {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		s, err := ParseSelector(text)
		if err != nil {
			return
		}
		if again, err := ParseSelector(s.String()); err != nil || !reflect.DeepEqual(again, s) {
			t.Errorf("%q is %#v, but its text %q is %#v, %v", text, s, s, again, err)
		}
	})
}
