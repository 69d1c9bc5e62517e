#!/usr/bin/env bash
# A device of wireguard-go (2026-05-22) that needs no privileges, because its TUN is in memory, does not come up in
# gVisor (runsc 0.0~20221219.0 of Debian 12), not even as root. For its standard bind, wireguard-go subscribes to route
# changes by netlink, which gVisor refuses, and takes that as fatal. The same bind works inside a struct that hides its
# type. Debian 12, as root; nothing is sent.
#
# Seen:
#   linux: standard bind: <nil>
#   linux: wrapped bind: <nil>
#   gvisor: standard bind: permission denied
#   gvisor: wrapped bind: <nil>
set -euo pipefail
want=$(sed -n 's/^#   //p' "$0")
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
chmod 755 .
cat >main.go <<'GO'
package main

import (
	"fmt"
	"os"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/tun/tuntest"
)

func up(name string, bind conn.Bind) {
	d := device.NewDevice(tuntest.NewChannelTUN().TUN(), bind, device.NewLogger(device.LogLevelSilent, ""))
	fmt.Printf("%s: %s bind: %v\n", os.Args[1], name, d.Up())
}

func main() {
	up("standard", conn.NewStdNetBind())
	up("wrapped", struct{ conn.Bind }{conn.NewStdNetBind()})
}
GO
go mod init finding 2>/dev/null
go get golang.zx2c4.com/wireguard/device@v0.0.0-20260522210424-ecfc5a8d5446 2>/dev/null
go build
apt-get download -qq 'runsc=0.0~20221219.0-*' 2>/dev/null
dpkg -x runsc_*.deb .
{
	unshare -n ./finding linux
	unshare -n usr/bin/runsc --network=none --ignore-cgroups do "$dir/finding" gvisor
} | tee seen
diff - seen <<<"$want"
