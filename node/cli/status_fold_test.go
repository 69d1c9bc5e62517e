package cli

import (
	"fmt"
	"strings"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

func TestRepeatedProblemsArePrintedOnceWithAllNames(t *testing.T) {
	for _, tt := range []struct{ gateways, hints int }{{4, 4}, {5, 1}, {50, 1}} {
		overview := api.Overview{CanLoseOne: true, Because: "there is room"}
		var down []api.Check
		for i := range tt.gateways {
			name := fmt.Sprintf("gw%02d", i)
			busy := problem.CPU.New(fmt.Sprint("the load is ", i), "add cores")
			overview.Problems = append(overview.Problems, api.GatewayProblem{Check: busy, Gateway: name})
			down = append(down, problem.GatewayDown.About(name, name+" is down", "start "+name))
		}
		for _, text := range []string{statusText(api.Status{}, overview, false), checksText(down)} {
			if got := strings.Count(text, "hint:"); got != tt.hints {
				t.Errorf("the text for %d gateways has %d hints, want %d:\n%s", tt.gateways, got, tt.hints, text)
			}
			for _, c := range down {
				if !strings.Contains(text, c.Subject) {
					t.Errorf("%s is missing in:\n%s", c.Subject, text)
				}
			}
		}
	}
}

func TestProblemsWithDifferentHintsAreNotFolded(t *testing.T) {
	var all []api.GatewayProblem
	for i := range 10 {
		blocked := problem.FirewallBlocks.New("the firewall blocks", fmt.Sprint("open port ", i))
		all = append(all, api.GatewayProblem{Check: blocked, Gateway: fmt.Sprint("gw", i)})
	}
	if got := len(foldProblems(all)); got != len(all) {
		t.Errorf("foldProblems returns %d problems, want %d", got, len(all))
	}
}
