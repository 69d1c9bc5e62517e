package model

import (
	"slices"
	"testing"
)

func TestPreferences(t *testing.T) {
	all, err := ParsePreferences("sales=site:berlin,branch=gwa")
	if err != nil {
		t.Fatal(err)
	}
	for tags, want := range map[Tags]string{"branch": "gwa", "branch,sales": "site:berlin", "bran": "", "": ""} {
		if got := all.For(tags).Target(); got != want {
			t.Errorf("%q prefers %q, want %q", tags, got, want)
		}
	}
	if all[0].Includes(Gateway{Name: "berlin"}) || all[1].Includes(Gateway{Site: "gwa"}) || (Preference{}).Includes(Gateway{}) {
		t.Error("a name is taken for a site, or nothing for something")
	}
	for _, bad := range []string{"a", "a=", "=b", "A=b", "a=b a=c", "a=site:", "a=site:none", "a=b=c", "a=tag:b"} {
		if _, err := ParsePreferences(bad); err == nil {
			t.Errorf("%q is accepted", bad)
		}
	}
}

func FuzzParsePreferences(f *testing.F) {
	f.Add("sales=site:berlin, branch=gwa")
	f.Fuzz(func(t *testing.T, text string) {
		all, err := ParsePreferences(text)
		if again, err2 := ParsePreferences(all.String()); err == nil && (err2 != nil || !slices.Equal(all, again)) {
			t.Errorf("%q becomes %q: %v", all, again, err2)
		}
	})
}
