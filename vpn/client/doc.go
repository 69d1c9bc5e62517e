// Package client is a light WireGuard client, for load: a [Device] costs one socket, one goroutine and some kilobytes.
// On the wire it behaves as the stock clients do. It shares no code with package vpn, so that a mistake there does not
// cancel out.
//
// It is not made to protect anything: it does not erase keys from memory, and never demands a cookie.
package client
