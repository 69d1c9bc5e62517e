package vip

import (
	"bytes"
	"net/netip"
	"testing"
)

func FuzzKindOf(f *testing.F) {
	addrs := []netip.Addr{testAddr, netip.MustParseAddr("2001:db8::100")}
	for _, a := range addrs {
		for _, kind := range []Kind{Probe, Announcement} {
			p, _ := packetOf(kind, a, a.Prev(), MAC{2})
			if got := kindOf(p, a); got != kind {
				f.Errorf("%v: kind %d is read as %d", a, kind, got)
			}
			other, _ := packetOf(kind, a.Next(), a.Prev(), MAC{2})
			f.Add(p)
			f.Add(p[:len(p)-1])
			f.Add(other)
		}
	}
	f.Fuzz(func(t *testing.T, p []byte) {
		for _, a := range addrs {
			if kind := kindOf(p, a); kind != 0 && !bytes.Contains(p, a.AsSlice()) {
				t.Errorf("kind %d for a packet without %v", kind, a)
			}
		}
	})
}
