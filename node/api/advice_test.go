package api

import "testing"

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
		if got := advice.AddTo(hint); got != hint+added || advice.AddTo(got) != got || FlagAdvice(nil).AddTo(hint) != hint {
			t.Errorf("%q became %q", hint, got)
		}
	}
}
