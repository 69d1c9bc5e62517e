#!/usr/bin/env bash
# ti-mo/conntrack v0.6.0: Create accepts a source NAT entry that Dump has returned. The new entry lists with the same tuples, but the
# kernel translates no packet for it. The kernel sets up NAT only for the attribute CTA_NAT_SRC, which a Flow cannot express.
# The script reads an entry that an nft rule has made, deletes it, creates it again, and sends another datagram of the flow.
# Needs root, for network namespaces, and iproute2, nft and go. Seen on Linux 7.3.
set -euo pipefail
seen='original: listed with replies to 192.0.2.1; the server sees 192.0.2.1
copy: listed with replies to 192.0.2.1; the server sees 100.64.0.2'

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

	"github.com/ti-mo/conntrack"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func main() {
	table := must(conntrack.Dial(nil))
	server := must(net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(192, 0, 2, 2), Port: 7}))
	device := must(net.DialUDP("udp4", &net.UDPAddr{IP: net.IPv4(100, 64, 0, 2)}, server.LocalAddr().(*net.UDPAddr)))
	try := func(name string) conntrack.Flow {
		must(device.Write([]byte("?")))
		check(server.SetReadDeadline(time.Now().Add(10 * time.Second)))
		_, from, err := server.ReadFromUDP(make([]byte, 1))
		check(err)
		flows := must(table.Dump(nil))
		if len(flows) != 1 {
			log.Fatalf("%d entries", len(flows))
		}
		fmt.Printf("%s: listed with replies to %s; the server sees %s\n", name, flows[0].TupleReply.IP.DestinationAddress, from.IP)
		return flows[0]
	}
	flow := try("original")
	check(table.Delete(flow))
	check(table.Create(flow))
	try("copy")
}
GO
go mod init finding 2>/dev/null
go get github.com/ti-mo/conntrack@v0.6.0 2>/dev/null
go build -o finding .
got=$(unshare --net bash -e <<'SH'
ip link set lo up
for address in 100.64.0.2 192.0.2.1 192.0.2.2; do ip address add $address/32 dev lo; done
nft 'table ip t { chain c { type nat hook postrouting priority srcnat; ip saddr 100.64.0.2 snat to 192.0.2.1; }; }'
./finding
SH
)
echo "$got"
[ "$got" = "$seen" ]
