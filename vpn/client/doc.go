// Package client is a lightweight WireGuard client for load tests: a [Device] costs one socket, one goroutine and a few
// kilobytes. On the wire it behaves like the stock clients. It shares no code with package vpn, so that a bug there cannot
// cancel itself out.
//
// Do not use it to protect real traffic: it does not erase keys from memory, and never demands a cookie.
package client
