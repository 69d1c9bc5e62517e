package cluster

import (
	"strings"
	"testing"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
)

// A kind of a later format is not written before all admitted gateways understand it.
func TestFormatGate(t *testing.T) {
	s := open(t, Config{Node: testNode(0)})
	ctx := t.Context()
	const kind = "hologram"
	formats[kind] = 2
	defer delete(formats, kind)
	put := func() error {
		return s.update(ctx, func(t *tx) error { return t.Put(crdt.RefOf(kind, []byte{1}), fieldValue, []byte("blue")) })
	}
	admit := func(i int, name string) gateway.ID {
		a := memberAdmission(i)
		a.Name = name
		check(t, s.Admit(ctx, a))
		return gateway.IDOf(a.Key)
	}
	old, young := admit(1, "old"), admit(2, "young")
	check(t, s.PutGateway(ctx, model.Gateway{Node: young, Name: "young", Format: 3}))
	refused := func(err error) bool {
		return fault.CodeOf(err) == fault.Unavailable && strings.HasSuffix(err.Error(), "format 2, which is not understood by old")
	}
	if err := put(); !refused(err) {
		t.Errorf("a write while a gateway has no record = %v, want a refusal that names the gateway", err)
	}
	check(t, s.PutGateway(ctx, model.Gateway{Node: old, Name: "old", Format: 1}))
	if err := put(); !refused(err) {
		t.Errorf("a write while a gateway has format 1 = %v, want a refusal that names the gateway", err)
	}
	check(t, s.PutGateway(ctx, model.Gateway{Node: old, Name: "old", Format: 2}))
	check(t, put())
	check(t, s.PutGateway(ctx, model.Gateway{Node: old, Name: "old", Format: 1}))
	check(t, s.RemoveGateway(ctx, old))
	check(t, put())
}
