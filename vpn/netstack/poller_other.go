//go:build !linux

package netstack

// poller lets the reader of a queue wait. It has no sockets on this system, where each socket has its own goroutine.
type poller = channelPoller

func newPoller(bool) (*poller, error) { return newChannelPoller(), nil }
