#!/usr/bin/env bash
# conn.StdNetBind of wireguard-go (2026-05-22) sends the first IPv6 datagram after an IPv4 one to the wrong address: the
# last 12 bytes are those of the previous IPv6 destination. A client with peers in both IP versions loses datagrams
# without an error. Linux, as root; all traffic stays in a network namespace of its own.
#
# Seen:
#   sent to fd00::a, arrived at fd00::a
#   sent to 127.0.0.1, arrived at 127.0.0.1
#   sent to fd00::b, arrived at fd00::a
#   sent to fd00::b, arrived at fd00::b
set -euo pipefail
want=$(sed -n 's/^#   //p' "$0")
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'GO'
package main

import (
	"fmt"
	"log"
	"net"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	arrived := make(chan string)
	for _, host := range []string{"fd00::a", "fd00::b", "127.0.0.1"} {
		c, err := net.ListenPacket("udp", net.JoinHostPort(host, "51820"))
		check(err)
		go func() {
			for range 4 {
				_, _, err := c.ReadFrom(make([]byte, 16))
				check(err)
				arrived <- host
			}
		}()
	}
	bind := conn.NewStdNetBind()
	_, _, err := bind.Open(0)
	check(err)
	for _, host := range []string{"fd00::a", "127.0.0.1", "fd00::b", "fd00::b"} {
		to, err := bind.ParseEndpoint(net.JoinHostPort(host, "51820"))
		check(err)
		check(bind.Send([][]byte{[]byte("hello")}, to))
		select {
		case at := <-arrived:
			fmt.Printf("sent to %s, arrived at %s\n", host, at)
		case <-time.After(5 * time.Second):
			fmt.Printf("sent to %s, lost\n", host)
		}
	}
}
GO
go mod init finding 2>/dev/null
go get golang.zx2c4.com/wireguard/conn@v0.0.0-20260522210424-ecfc5a8d5446 2>/dev/null
go build
# The address comes from a sync.Pool: one processor makes the result repeatable.
unshare -n sh -ec 'ip link set lo up; for a in a b; do ip addr add fd00::$a dev lo nodad; done; GOMAXPROCS=1 ./finding' | tee seen
diff - seen <<<"$want"
