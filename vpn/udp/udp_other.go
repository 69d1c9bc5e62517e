//go:build !linux

package udp

import "golang.zx2c4.com/wireguard/conn"

// New returns wireguard-go's standard bind.
func New(int) conn.Bind { return conn.NewStdNetBind() }
