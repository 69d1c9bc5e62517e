package conntrack

import (
	"encoding/binary"
	"net/netip"
	"testing"

	"github.com/mdlayher/netlink"
)

// message returns the payload with which the kernel would describe a copy of m.
func message(tb testing.TB, m Mapping) []byte {
	e := netlink.NewAttributeEncoder()
	e.ByteOrder = binary.BigEndian
	encodeTuple(e, ctaTupleOrig, m.original())
	encodeTuple(e, ctaTupleReply, m.reply())
	encodeCopy(e, m, CopyLifetime)
	e.Bytes(ctaLabels, Translated.Bits())
	b, err := e.Encode()
	if err != nil {
		tb.Fatal(err)
	}
	return append(make([]byte, headerSize), b...)
}

// A mapping that is decoded from any input and would be copied survives encoding.
func FuzzDecodeEntry(f *testing.F) {
	at := netip.MustParseAddrPort
	for _, m := range []Mapping{
		{TCP, at("100.64.0.2:1000"), at("10.99.0.250:40000"), at("10.99.0.5:22")},
		{UDP, at("[fd00::2]:1000"), at("[fd99::250]:40000"), at("[fd99::5]:5060")},
	} {
		b := message(f, m)
		e, err := decodeEntry(b)
		if err != nil || e.mapping() != m {
			f.Fatalf("decodeEntry = %v, %v; want %v", e.mapping(), err, m)
		}
		for name, holds := range map[string]bool{"isCopyable": e.isCopyable(), "isOpen": e.isOpen(), "isOurs": e.isOurs()} {
			if !holds {
				f.Fatalf("%s() = false for %+v, want true", name, e)
			}
		}
		if e.timeout != CopyLifetime {
			f.Fatalf("%v decodes with the timeout %v, want %v", m, e.timeout, CopyLifetime)
		}
		f.Add(b)
		f.Add(b[:len(b)/2])
	}
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		e, err := decodeEntry(b)
		if err != nil || !e.isCopyable() {
			return
		}
		if again, err := decodeEntry(message(t, e.mapping())); err != nil || again.mapping() != e.mapping() {
			t.Errorf("%v comes back as %v, %v", e.mapping(), again.mapping(), err)
		}
	})
}
