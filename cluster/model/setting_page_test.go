package model

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "write docs/reference/settings.md")

const settingsPageHead = `# Settings

<!-- Generated from cluster/model/setting_table.go: go test ./cluster/model -run TestSettingsPage -update -->

Settings apply to all gateways. ~gatemesh cluster show~ lists their values, and ~gatemesh cluster set NAME VALUE~ changes one.
A [configuration file](../config-file.md) has them under ~[settings]~, and loosens no [protection](../config-file.md#protections) by omitting it.
The first ~pool~ is [chosen when the cluster is created](../host.md#the-address-pool).

| name | default | meaning | protection |
|---|---|---|---|
`

// TestSettingsPage fails if docs/reference/settings.md differs from AdminSettings.
func TestSettingsPage(t *testing.T) {
	const path = "../../docs/reference/settings.md"
	var page strings.Builder
	page.WriteString(strings.ReplaceAll(settingsPageHead, "~", "`"))
	for _, s := range AdminSettings {
		var byDefault, protection string
		if value := cmp.Or(s.Default, s.Empty); value != "" {
			byDefault = "`" + value + "`"
		}
		if s.IsProtected() || s.KeptIfOmitted {
			protection = "yes"
		}
		fmt.Fprintf(&page, "| `%s` | %s | %s | %s |\n", s.Name, byDefault, s.Meaning, protection)
	}
	if *update {
		if err := os.WriteFile(path, []byte(page.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	is, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if string(is) != page.String() {
		t.Error("docs/reference/settings.md is stale; run: go test ./cluster/model -run TestSettingsPage -update")
	}
}
