package main

import (
	"os"
	"regexp"
	"testing"

	"gatemesh/cluster/model"
)

// TestEverySettingHasAForm fails if the page would show a cluster setting under its internal name.
func TestEverySettingHasAForm(t *testing.T) {
	forms := readFile(t, "src/setting_forms.ts")
	for _, s := range model.AdminSettings {
		if !regexp.MustCompile(`(?m)^    "?` + s.Name + `"?: \{`).MatchString(forms) {
			t.Errorf("add the setting %s to setting_forms.ts", s.Name)
		}
	}
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}
