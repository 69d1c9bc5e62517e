package rpc

import (
	"bytes"
	"encoding/json"
	"net/http/httptest"
	"reflect"
	"strings"
	"testing"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

const (
	drainHint   = "run `gatemesh drain`"
	drainAdvice = `,"advice":[{"text":"run "},{"text":"` + "`gatemesh drain`" + `","command":["drain"]}]`
)

// A response differs from the output of encoding/json only by the advice beside each hint that has an action.
func TestResponsesCarryAdvice(t *testing.T) {
	check := api.Check{Text: "<a>", Hint: drainHint}
	for _, c := range []struct {
		response any
		advised  int
	}{
		{api.Device{}, 0},
		{api.Check{Hint: "wait"}, 0},
		{check, 1},
		{[]*api.Check{&check, nil, &check}, 2},
		{[]api.GatewayProblem{{Check: check, Gateway: "gw1"}}, 1},
		{api.Overview{Hint: drainHint, Connections: api.ConnectionRedundancy{Hint: drainHint}}, 2},
		{api.Exposure{Remedy: drainHint}, 1},
	} {
		got, err := marshal(c.response)
		if err != nil {
			t.Fatal(err)
		}
		plain, _ := json.Marshal(c.response)
		advice := []byte(drainAdvice)
		if n := bytes.Count(got, advice); n != c.advised {
			t.Errorf("marshal(%T) has advice in %d places, want %d: %s", c.response, n, c.advised, got)
		}
		if rest := bytes.ReplaceAll(got, advice, nil); !bytes.Equal(rest, plain) {
			t.Errorf("marshal(%T) without its advice = %s, want %s", c.response, rest, plain)
		}
	}
}

func TestRefusalCarriesAdvice(t *testing.T) {
	w := httptest.NewRecorder()
	Refuse(w, fault.Errorf(fault.Invalid, drainHint, "no"))
	if !strings.Contains(w.Body.String(), drainAdvice) {
		t.Errorf("Refuse writes %s, want %s in it", w.Body, drainAdvice)
	}
}

// The page could show no links for the hint of a type that is not Advised.
func TestEveryHintIsAdvised(t *testing.T) {
	seen := map[reflect.Type]bool{}
	var visit func(reflect.Type)
	visit = func(typ reflect.Type) {
		if typ == nil || seen[typ] {
			return
		}
		seen[typ] = true
		switch typ.Kind() {
		case reflect.Pointer, reflect.Slice, reflect.Map:
			visit(typ.Elem())
		case reflect.Struct:
			if _, ok := typ.FieldByName("Hint"); ok && !api.IsAdvised(typ) {
				t.Errorf("%v has a hint, but no method Advice", typ)
			}
			for field := range typ.Fields() {
				visit(field.Type)
			}
		}
	}
	for _, op := range api.All {
		visit(op.Out)
	}
}
