package cli

import (
	"strings"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

func TestStatusListsProblemsOfAllGateways(t *testing.T) {
	text := statusText(api.Status{Gateway: "a"}, api.Overview{
		Unknown: true, Because: "c has not reported its problems", Problems: []api.GatewayProblem{
			{Check: problem.DiskFull.New("the disk is full", "free space"), Gateway: "b"},
			{Check: problem.CPU.New("it is busy", ""), Gateway: "a"},
		},
	})
	for _, want := range []string{
		"failover   it is unknown whether you can lose a gateway, because c has not reported its problems\n",
		"critical   at b: the disk is full [disk-full]\n           hint: free space\nwarning    it is busy [cpu]\n",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing in:\n%s", want, text)
		}
	}
}

func TestHealthyStatusGivesNoAdvice(t *testing.T) {
	text := statusText(api.Status{}, api.Overview{
		CanLoseOne: true, Because: "b has room", Connections: api.ConnectionVerdict{Text: "connections end", Hint: "do more"},
	})
	const want = "\nfailover   you can lose any one gateway: b has room\n           connections end\ndevices "
	if !strings.Contains(text, want) || strings.Contains(text, "do more") {
		t.Errorf("got:\n%s", text)
	}
}

func TestHealthCheckFailsWhileFirewallBlocks(t *testing.T) {
	st := api.Status{Ready: true, Problems: []api.Check{problem.CPU.New("the host is busy", "")}}
	if err := checkHealth(st); err != nil {
		t.Errorf("with another problem: %v", err)
	}
	st.Problems = append(st.Problems, problem.FirewallBlocks.New("the firewall blocks", "open the firewall"))
	if checkHealth(st) == nil {
		t.Error("the check passes although the firewall blocks")
	}
}
