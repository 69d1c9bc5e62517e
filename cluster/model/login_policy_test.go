package model

import (
	"slices"
	"testing"
)

func TestParseLoginRequirements(t *testing.T) {
	for text, want := range map[string]string{
		"":                                  "",
		"tag:laptop=720m, group:ops=48h":    "tag:laptop=12h group:ops=2d",
		"group:ldap/cn=vpn users,dc=lab=1h": "error",
		"tag:laptop":                        "error",
		"tag:laptop=0m":                     "error",
		"tag:laptop=31d":                    "error",
		"tag:laptop=1h tag:laptop=2h":       "error",
		"tag:laptop:tcp/22=1h":              "error",
		"devices=1h":                        "error",
	} {
		all, err := ParseLoginRequirements(text)
		got := all.String()
		if err != nil {
			got = "error"
		}
		if got != want {
			t.Errorf("ParseLoginRequirements(%q) = %q, %v; want %q", text, all, err, want)
		}
	}
}

// A requirement that could be stored but not read back would block all traffic.
func FuzzLoginRequirement(f *testing.F) {
	for _, seed := range []string{"tag:laptop", "group:ldap/cn=vpn users,dc=lab", "group:oidc/a\u00a0b%25", "group:oidc/ops,"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		_, _ = ParseLoginRequirements(text)
		_, _ = ParseLoginDestinations(text)
		devices, err := ParseSelector(text)
		if err != nil {
			return
		}
		r, err := NewLoginRequirement(devices, MinLoginLifetime)
		if err != nil {
			return
		}
		stored := LoginRequirements{r}.String()
		again, err := ParseLoginRequirements(stored)
		if err != nil || !slices.EqualFunc(again, []Selector{devices}, func(r LoginRequirement, s Selector) bool { return r.Devices.Name == s.Name }) {
			t.Errorf("%q is stored as %q, and read as %v, %v", text, stored, again, err)
		}
	})
}
