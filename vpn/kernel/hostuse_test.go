package kernel

import (
	"fmt"
	"net/netip"
	"testing"
)

const resolvConf = "# nameserver 10.0.0.1\nnameserver 127.0.0.53\nnameserver\t100.100.2.136 # cloud\r\nnameserver\n" +
	"nameserver x\nnameserver fe80::1%eth0\nnameserver 100.100.2.136\nnameserver ::ffff:10.0.0.2"

func TestNameServers(t *testing.T) {
	const want = "[name server 100.100.2.136 name server 10.0.0.2]"
	if got := fmt.Sprint(appendNameServers(nil, resolvConf)); got != want {
		t.Errorf("appendNameServers(nil, %q) = %s, want %s", resolvConf, got, want)
	}
}

func FuzzNameServers(f *testing.F) {
	f.Add(resolvConf)
	f.Fuzz(func(t *testing.T, conf string) {
		for _, u := range appendNameServers(nil, conf) {
			if !u.Prefix.Addr().IsGlobalUnicast() || !u.Prefix.IsSingleIP() {
				t.Errorf("appendNameServers(nil, %q) has %v, want only single global unicast addresses", conf, u.Prefix)
			}
		}
	})
}

func TestSubtract(t *testing.T) {
	for hole, want := range map[string]string{
		"10.1.0.0/24":   "[10.0.0.0/24 10.0.1.0/25]",
		"10.0.0.0/8":    "[]",
		"10.0.0.64/26":  "[10.0.0.0/26 10.0.0.128/25 10.0.1.0/25]",
		"10.0.1.200/32": "[10.0.0.0/24 10.0.1.0/25]",
	} {
		holes := []netip.Prefix{netip.MustParsePrefix("10.0.1.128/25"), netip.MustParsePrefix(hole)}
		if got := fmt.Sprint(subtract(netip.MustParsePrefix("10.0.0.0/23"), holes)); got != want {
			t.Errorf("subtract(10.0.0.0/23, %v) = %s, want %s", holes, got, want)
		}
	}
}
