#!/usr/bin/env bash
# hashicorp/memberlist v0.7.0 suspects a member whose probe cannot be sent only if the Transport returns a bare
# *net.OpError. The same error wrapped with %w counts as a local problem, and the unreachable member stays alive.
#
# Seen:
#   bare error: 1 member(s)
#   wrapped error: 2 member(s)
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'GO'
package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/memberlist"
)

// transport fails its writes as a host does that has lost the route.
type transport struct {
	*memberlist.NetTransport
	failure atomic.Pointer[error]
}

func (t *transport) WriteToAddress(b []byte, a memberlist.Address) (time.Time, error) {
	if err := t.failure.Load(); err != nil {
		return time.Time{}, *err
	}
	return t.NetTransport.WriteToAddress(b, a)
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}

func start(name string) (*memberlist.Memberlist, *transport) {
	quiet := log.New(io.Discard, "", 0)
	t := &transport{NetTransport: must(memberlist.NewNetTransport(
		&memberlist.NetTransportConfig{BindAddrs: []string{"127.0.0.1"}, Logger: quiet}))}
	c := memberlist.DefaultLocalConfig()
	c.Name, c.Transport, c.Logger = name, t, quiet
	c.ProbeInterval, c.ProbeTimeout = 200*time.Millisecond, 100*time.Millisecond
	return must(memberlist.Create(c)), t
}

func try(name string, failure error) {
	a, t := start("a")
	b, _ := start("b")
	defer a.Shutdown()
	must(a.Join([]string{b.LocalNode().Address()}))
	t.failure.Store(&failure)
	b.Shutdown()
	time.Sleep(8 * time.Second)
	fmt.Printf("%s error: %d member(s)\n", name, a.NumMembers())
}

func main() {
	bare := &net.OpError{Op: "write", Net: "udp", Err: syscall.EHOSTUNREACH}
	try("bare", bare)
	try("wrapped", fmt.Errorf("send: %w", bare))
}
GO
go mod init finding 2>/dev/null
go get github.com/hashicorp/memberlist@v0.7.0 2>/dev/null
go run . | tee seen
printf 'bare error: 1 member(s)\nwrapped error: 2 member(s)\n' | diff - seen
