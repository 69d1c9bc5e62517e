package patch

import (
	"testing"

	"github.com/google/go-cmp/cmp"
)

type resource struct {
	Name string
	Uses int
	On   bool
	Tags []string
}

type table struct {
	Name string   `toml:"name"`
	Uses *int     `toml:"uses,omitempty" default:"1"`
	On   *bool    `toml:"on"`
	Tags []string `toml:"tags"`
}

func TestApply(t *testing.T) {
	was := resource{Name: "a", Uses: 2, On: true, Tags: []string{"x"}}
	for _, tt := range []struct {
		change table
		want   resource
	}{
		{table{}, was},
		{table{Name: "b", Uses: new(3)}, resource{Name: "b", Uses: 3, On: true, Tags: was.Tags}},
		{table{Uses: new(0), On: new(false), Tags: []string{}}, resource{Name: "a", Tags: []string{}}},
	} {
		got := was
		Apply(&got, tt.change)
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("Apply of %+v (-want +got):\n%s", tt.change, diff)
		}
	}
}

func TestTake(t *testing.T) {
	type part struct {
		Uses int
		On   bool
	}
	got := part{Uses: 2, On: true}
	change := table{Name: "b", On: new(false)}
	Take(&got, change)
	if want := (part{Uses: 2}); got != want {
		t.Errorf("Take of %+v gives %+v, want %+v", change, got, want)
	}
}

func TestExportAndReset(t *testing.T) {
	var got table
	Apply(&got, resource{Uses: 2, Tags: []string{"x", "y"}})
	texts := map[string]string{}
	for _, f := range Fields(&got) {
		if !f.IsOmitted() {
			texts[f.Name] = f.Text()
		}
		f.Reset()
	}
	if diff := cmp.Diff(map[string]string{"uses": "2", "tags": "x,y"}, texts); diff != "" {
		t.Errorf("the stated fields (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff(table{Uses: new(1), On: new(false), Tags: []string{}}, got); diff != "" {
		t.Errorf("after Reset (-want +got):\n%s", diff)
	}
	if !Equal(&got, &table{}) {
		t.Errorf("Equal(%+v, zero) = false, want true", got)
	}
}
