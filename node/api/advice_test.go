package api

import "testing"

// A hint gets the advice for each flag that the hint names outside a command, and gets each text only once.
func TestFlagAdvice(t *testing.T) {
	advice := FlagAdvice{"--admin": "lasting", "--open-firewall": "lasting", "--forget-eviction": "once"}
	for hint, added := range map[string]string{
		"start the gateway with --open-firewall, or accept the packets": " (lasting)",
		"the gateway needs --open-firewall=false":                       " (lasting)",
		"run `gatemesh doctor`; or give --admin and --open-firewall":    " (lasting)",
		"use --forget-eviction or --admin":                              " (once) (lasting)",
		"run `gatemesh other --admin`":                                  "",
		"give --admin-cert, or add --force":                             "",
	} {
		want := hint + added
		if got := advice.AddTo(hint); got != want {
			t.Errorf("AddTo(%q) = %q, want %q", hint, got, want)
		}
		if got := advice.AddTo(want); got != want {
			t.Errorf("AddTo(%q) = %q, want no second advice", want, got)
		}
		if got := FlagAdvice(nil).AddTo(hint); got != hint {
			t.Errorf("without advice, AddTo(%q) = %q, want the hint unchanged", hint, got)
		}
	}
}
