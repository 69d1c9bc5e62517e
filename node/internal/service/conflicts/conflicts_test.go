package conflicts

import (
	"testing"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

func TestSideSaysWhyAValueIsMissing(t *testing.T) {
	for in, want := range map[cluster.ConflictSide]api.ConflictSide{
		{Text: "a"}:                   {Value: "a"},
		{}:                            {},
		{Omitted: true}:               {Value: "(too large to keep)"},
		{Omitted: true, Secret: true}: {Secret: true},
	} {
		if got := side(in, nil); got != want {
			t.Errorf("side(%+v) = %+v, want %+v", in, got, want)
		}
	}
}
