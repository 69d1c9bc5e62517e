package problem

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/api"
)

var update = flag.Bool("update", false, "rewrite docs/reference/problems.md")

func TestKinds(t *testing.T) {
	code := regexp.MustCompile(`^[a-z]+(-[a-z]+)*$`)
	for _, k := range Kinds() {
		if !code.MatchString(k.Code) {
			t.Errorf("the code %q does not match %s", k.Code, code)
		}
		if byCode[k.Code] != k {
			t.Errorf("%s is declared twice", k.Code)
		}
		if k.Summary == "" {
			t.Errorf("%s has no summary", k.Code)
		}
		if !slices.Contains(api.AlertCategories, k.Category) {
			t.Errorf("%s has the category %q, want one of %q", k.Code, k.Category, api.AlertCategories)
		}
		if k.Scope == Cluster && (k.Effect != 0 || k.Probed) {
			t.Errorf("%s: only a gateway's problem can have an effect, or be probed", k.Code)
		}
	}
}

const pageHead = `# Problems

<!-- Generated from node/internal/problem/kinds.go: go test ./node/internal/problem -update -->

Each problem has a code. ~gatemesh status~, ~gatemesh doctor~, [alerts](../monitoring.md#get-alerts), [~/healthz~](../monitoring.md#health) and the
metric ~gatemesh_problems~ all use that code. ~status~ and the web page list the problems of all gateways, each with its details and a hint.

* **of**: one *gateway*, or the whole *cluster*.
* **severity**: ~doctor~ prints a critical problem as ~fail~ and exits with 1. It prints a warning as ~warn~.
* **alert after**: how long the problem must last. Change it, or switch a rule on or off, with ~gatemesh alert rule set CODE~.
* **notes**: *no safe failover* means that ~status~ does not count on that gateway to take over devices. A problem that is
  *found by doctor* needs probes, and is listed for five minutes after ~gatemesh doctor~ has run. A problem with a *threshold* is not
  checked while its rule is off.

| code | meaning | of | severity | alert after | notes |
|---|---|---|---|---|---|
`

func pageRow(k *Kind) string {
	after := strings.NewReplacer("h0m0s", " h", "m0s", " min", "s", " s").Replace(k.AlertAfter.String())
	if k.Quiet {
		after = "off"
	}
	var notes []string
	note := func(applies bool, text string) {
		if applies {
			notes = append(notes, text)
		}
	}
	note(k.Effect&HarmsDevices != 0, "no safe failover")
	note(k.Effect&Unhealthy != 0, "`/healthz` fails")
	note(k.Probed, "found by doctor")
	note(k.Threshold.Unit != "", fmt.Sprintf("threshold: %d %s", k.Threshold.Default, k.Threshold.Unit))
	scope := map[Scope]string{Gateway: "gateway", Cluster: "cluster"}[k.Scope]
	return fmt.Sprintf("| `%s` | %s | %s | %s | %s | %s |\n", k.Code, k.Summary, scope, Severity(k.Critical), after, strings.Join(notes, "; "))
}

func TestProblemsPage(t *testing.T) {
	const path = "../../../docs/reference/problems.md"
	all := Kinds()
	slices.SortFunc(all, func(a, b *Kind) int { return strings.Compare(a.Code, b.Code) })
	var want strings.Builder
	want.WriteString(strings.ReplaceAll(pageHead, "~", "`"))
	for _, k := range all {
		want.WriteString(pageRow(k))
	}
	if *update {
		if err := os.WriteFile(path, []byte(want.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if strings.ReplaceAll(string(got), "\r\n", "\n") != want.String() {
		t.Error("docs/reference/problems.md is stale; run: go test ./node/internal/problem -update")
	}
}
