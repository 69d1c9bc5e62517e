package command

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/client"
)

func TestAwaitTunnel(t *testing.T) {
	for _, c := range []struct {
		state   string // from the fourth second on
		works   bool
		took    time.Duration
		reasons []string
	}{
		{client.Connected, true, 4 * time.Second, []string{"early"}},
		{client.LoginRequired, false, 4 * time.Second, []string{"early"}},
		{client.Degraded, false, readyLimit, []string{"early", "late"}},
		{client.NotConnected, false, readyLimit, []string{"early", "late"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			var reasons []string
			works := awaitTunnel(t.Context(), func(context.Context) client.Status {
				if time.Since(start) < 4*time.Second {
					return client.Status{State: client.NotConnected, Reason: "early"}
				}
				return client.Status{State: c.state, Reason: "late"}
			}, func(reason string) { reasons = append(reasons, reason) })
			if took := time.Since(start); works != c.works || took != c.took {
				t.Errorf("%s: awaitTunnel = %t after %v, want %t after %v", c.state, works, took, c.works, c.took)
			}
			if !slices.Equal(reasons, c.reasons) {
				t.Errorf("%s: awaitTunnel reports the reasons %q, want %q", c.state, reasons, c.reasons)
			}
		})
	}
}
