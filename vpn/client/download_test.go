package client

import (
	"testing"

	"gatemesh/vpn/client/control"
)

func TestDownloadsContinueForEachAddress(t *testing.T) {
	var d downloads
	cut := func(prefix string) error { return &control.IncompleteChainError{Prefix: []byte(prefix)} }
	for i, step := range []struct {
		address, own, want string
		result             error
	}{
		{"gateway", "a", "a", cut("ab")},
		{"thief", "a", "a", cut("xxxxx")},
		{"gateway", "a", "ab", errPortBusy},
		{"gateway", "a", "ab", cut("abc")},
		{"gateway", "a", "abc", nil},
		{"gateway", "a", "a", nil},
		{"thief", "abcd", "abcd", cut("xxxxx")},
		{"gateway", "abcd", "abcd", cut("abcd")},
	} {
		_ = d.resume(step.address, []byte(step.own), func(have []byte) error {
			if string(have) != step.want {
				t.Errorf("step %d begins with %q, want %q", i, have, step.want)
			}
			return step.result
		})
	}
	if d.trim(8); len(d.prefixes) != 1 || d.prefixes["gateway"] == nil {
		t.Errorf("kept: %q", d.prefixes)
	}
}
