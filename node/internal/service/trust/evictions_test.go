package trust

import (
	"encoding/binary"
	"errors"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
)

// An ambiguous reference never picks a gateway.
func TestFindSuspended(t *testing.T) {
	key := func(i uint64) []byte { return binary.BigEndian.AppendUint64(make([]byte, 24), i) }
	id := func(k []byte) string { return gateway.IDOf(k).String() }
	seen := map[string]uint64{}
	var a, b []byte // whose IDs begin with the same digits
	for i := uint64(0); b == nil; i++ {
		k := key(i)
		if j, ok := seen[id(k)[:minGatewayID]]; ok {
			a, b = key(j), k
		}
		seen[id(k)[:minGatewayID]] = i
	}
	other := key(1 << 40)
	all := []cluster.Admission{{Key: a, Name: "one"}, {Key: b, Name: "same"}, {Key: other, Name: "same"}}
	for ref, want := range map[string][]byte{
		"one": a, id(a): a, id(b): b, id(other): other,
		id(other)[:minGatewayID]: other,
	} {
		got, err := findSuspended(all, ref)
		if err != nil {
			t.Fatalf("findSuspended(%q): %v", ref, err)
		}
		if id(got.Key) != id(want) {
			t.Errorf("%s: got %v, want %v", ref, id(got.Key), id(want))
		}
	}
	for ref, candidates := range map[string][][]byte{"same": {b, other}, id(a)[:minGatewayID]: {a, b}} {
		_, err := findSuspended(all, ref)
		var no *fault.Error
		if !errors.As(err, &no) {
			t.Fatalf("%s: got %v, want a refusal", ref, err)
		}
		if no.Code != fault.Ambiguous {
			t.Fatalf("%s: got the code %s, want %s", ref, no.Code, fault.Ambiguous)
		}
		if no.Hint == "" {
			t.Errorf("%s: the refusal has no hint", ref)
		}
		for _, k := range candidates {
			if !strings.Contains(no.Message, id(k)) {
				t.Errorf("%s: %s lacks %s", ref, no.Message, id(k))
			}
		}
	}
	for _, ref := range []string{"", "nobody", id(other)[:minGatewayID-1]} {
		var no *fault.Error
		_, err := findSuspended(all, ref)
		if !errors.As(err, &no) {
			t.Fatalf("%q: got %v, want a refusal", ref, err)
		}
		if no.Code != fault.NotFound {
			t.Errorf("%q: got the code %s, want %s", ref, no.Code, fault.NotFound)
		}
	}
}
