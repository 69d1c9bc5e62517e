//go:build !linux

package discovery

import "golang.org/x/net/bpf"

// restrictTo does nothing: only Linux has socket filters. Datagrams from other interfaces are dropped after they are
// read.
func restrictTo(bpf.Setter, []link) error { return nil }
