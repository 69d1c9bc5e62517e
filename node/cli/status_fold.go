package cli

import (
	"fmt"
	"slices"
	"strings"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

const (
	maxRepeats   = 4 // a problem that is repeated more often is printed once
	namesPerLine = 6
)

// A foldedProblem is printed in place of its repetitions.
type foldedProblem struct {
	api.GatewayProblem
	others []string // the gateways of the repetitions, or their subjects if Gateway is empty
}

// foldProblems replaces each often repeated problem by its first occurrence. It keeps the order.
func foldProblems(all []api.GatewayProblem) (folded []foldedProblem) {
	names := map[api.Check][]string{}
	for _, p := range all {
		pattern, name := patternOf(p)
		if name != "" && !slices.Contains(names[pattern], name) {
			names[pattern] = append(names[pattern], name)
		}
	}
	seen := map[api.Check]bool{}
	for _, p := range all {
		pattern, name := patternOf(p)
		switch {
		case name == "" || len(names[pattern]) <= maxRepeats:
			folded = append(folded, foldedProblem{p, nil})
		case !seen[pattern]:
			seen[pattern] = true
			folded = append(folded, foldedProblem{p, names[pattern][1:]})
		}
	}
	return folded
}

// patternOf returns what the repetitions of p have in common, and the gateway that distinguishes p, if any.
func patternOf(p api.GatewayProblem) (pattern api.Check, name string) {
	pattern = p.Check
	switch {
	case p.Gateway != "":
		name = p.Gateway
		pattern.Text = "" // it may contain that gateway's measurements
	case problem.GatewayDown.Is(p.Check), problem.GatewayAbsent.Is(p.Check), problem.GatewayUnknown.Is(p.Check):
		name = p.Subject
		pattern.Subject = ""
		pattern.Text = strings.ReplaceAll(p.Text, p.Subject, "NAME")
		pattern.Hint = strings.ReplaceAll(p.Hint, p.Subject, "NAME")
	}
	return pattern, name
}

// othersText returns the lines that name the repetitions. It omits no name, because the hint applies to each.
func (p foldedProblem) othersText() []string {
	if len(p.others) == 0 {
		return nil
	}
	heading := fmt.Sprintf("the same for these %d:", len(p.others))
	if p.Gateway != "" {
		heading = fmt.Sprintf("also at %d other gateways, where `gatemesh doctor` has the details:", len(p.others))
	}
	lines := []string{heading}
	for names := range slices.Chunk(p.others, namesPerLine) {
		lines = append(lines, "  "+strings.Join(names, ", "))
	}
	return lines
}
