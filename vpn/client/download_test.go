package client

import (
	"testing"

	"gatemesh/vpn/client/control"
)

func TestDownloadsContinueForEachAddress(t *testing.T) {
	var d downloads
	cut := func(prefix string) error { return &control.IncompleteChainError{Prefix: []byte(prefix)} }
	for _, step := range []struct {
		name    string
		address string
		own     string // the client's chain
		want    string // the bytes that the request claims to have
		result  error
	}{
		{name: "first request", address: "gateway", own: "a", want: "a", result: cut("ab")},
		{name: "another address", address: "thief", own: "a", want: "a", result: cut("xxxxx")},
		{name: "after a cut", address: "gateway", own: "a", want: "ab", result: errPortBusy},
		{name: "after another error", address: "gateway", own: "a", want: "ab", result: cut("abc")},
		{name: "after a second cut", address: "gateway", own: "a", want: "abc"},
		{name: "after a success", address: "gateway", own: "a", want: "a"},
		{name: "after the own chain has grown", address: "thief", own: "abcd", want: "abcd", result: cut("xxxxx")},
		{name: "a second unfinished download", address: "gateway", own: "abcd", want: "abcd", result: cut("abcd")},
	} {
		_ = d.resume(step.address, []byte(step.own), func(have []byte) error {
			if string(have) != step.want {
				t.Errorf("%s: the request begins with %q, want %q", step.name, have, step.want)
			}
			return step.result
		})
	}
	d.trim(8)
	if len(d.prefixes) != 1 || d.prefixes["gateway"] == nil {
		t.Errorf("trim(8) keeps %q, want only the shorter download, that of the gateway", d.prefixes)
	}
}
