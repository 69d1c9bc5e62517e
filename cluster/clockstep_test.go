package cluster

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A wall clock that is set back revives no token and shortens the life of no later one.
func TestTokensExpireWhenTheClockJumpsBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var step atomic.Int64
		now := func() time.Time { return time.Now().Add(time.Duration(step.Load())) }
		s := open(t, Config{Dir: t.TempDir(), Node: testNode(0), Log: quiet, Now: now})
		s.ConfirmTokens()
		mint := func() TokenID {
			token, err := s.MintToken(t.Context(), "join", "", 1, now().Add(time.Second), [32]byte{})
			check(t, err)
			return token.ID
		}
		old := mint()
		step.Store(int64(-24 * time.Hour))
		time.Sleep(expiryLeeway + 2*time.Second)
		for id, want := range map[TokenID]error{old: ErrExpired, mint(): nil} {
			if _, err := s.SpendToken(t.Context(), id, [32]byte{}, testNode(1)); !errors.Is(err, want) {
				t.Errorf("got %v, want %v", err, want)
			}
		}
	})
}
