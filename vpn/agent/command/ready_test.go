package command

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/agent"
)

func TestAwaitTunnel(t *testing.T) {
	for _, c := range []struct {
		state   string // from the fourth second on
		works   bool
		took    time.Duration
		reasons []string
	}{
		{agent.Connected, true, 4 * time.Second, []string{"early"}},
		{agent.LoginRequired, false, 4 * time.Second, []string{"early"}},
		{agent.Degraded, false, readyLimit, []string{"early", "late"}},
		{agent.NotConnected, false, readyLimit, []string{"early", "late"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			var reasons []string
			works := awaitTunnel(t.Context(), func(context.Context) agent.Status {
				if time.Since(start) < 4*time.Second {
					return agent.Status{State: agent.NotConnected, Reason: "early"}
				}
				return agent.Status{State: c.state, Reason: "late"}
			}, func(reason string) { reasons = append(reasons, reason) })
			if took := time.Since(start); works != c.works || took != c.took || !slices.Equal(reasons, c.reasons) {
				t.Errorf("%s: got %t after %v with the reasons %q, want %+v", c.state, works, took, reasons, c)
			}
		})
	}
}
