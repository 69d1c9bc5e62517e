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
	if all[0].Includes(Gateway{Name: "berlin"}) {
		t.Error("the preference for the site berlin includes a gateway with that name")
	}
	if all[1].Includes(Gateway{Site: "gwa"}) {
		t.Error("the preference for the gateway gwa includes a site with that name")
	}
	if (Preference{}).Includes(Gateway{}) {
		t.Error("the empty preference includes a gateway")
	}
	for _, bad := range []string{"a", "a=", "=b", "A=b", "a=b a=c", "a=site:", "a=site:none", "a=b=c", "a=tag:b"} {
		if _, err := ParsePreferences(bad); err == nil {
			t.Errorf("ParsePreferences(%q) succeeded, want an error", bad)
		}
	}
}

func FuzzParsePreferences(f *testing.F) {
	f.Add("sales=site:berlin, branch=gwa")
	f.Fuzz(func(t *testing.T, text string) {
		all, err := ParsePreferences(text)
		if err != nil {
			return
		}
		if again, err := ParsePreferences(all.String()); err != nil || !slices.Equal(all, again) {
			t.Errorf("ParsePreferences(%q) = %q, %v, want the same preferences", all, again, err)
		}
	})
}
