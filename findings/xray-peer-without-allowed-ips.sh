#!/usr/bin/env bash
# Xray-core v1.260327.0: a WireGuard peer without "allowedIPs" gets all destinations.
#
# In wg(8) a peer without AllowedIPs gets none. So a peer that only sends keepalives, copied field by field into Xray's
# JSON, claims the default routes. An empty list means none.
set -euo pipefail
seen='left out: [0.0.0.0/0 ::0/0]
empty list: []'

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cat >main.go <<'GO'
package main

import (
	"encoding/json"
	"fmt"
	"log"

	"github.com/xtls/xray-core/infra/conf"
	"github.com/xtls/xray-core/proxy/wireguard"
)

func show(name, more string) {
	var peer conf.WireGuardPeerConfig
	text := `{"publicKey": "CQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=", "endpoint": "192.0.2.2:51820", "keepAlive": 25` + more + "}"
	if err := json.Unmarshal([]byte(text), &peer); err != nil {
		log.Fatal(err)
	}
	built, err := peer.Build()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s: %v\n", name, any(built).(*wireguard.PeerConfig).AllowedIps)
}

func main() {
	show("left out", "")
	show("empty list", `, "allowedIPs": []`)
}
GO
go mod init finding 2>/dev/null
go get github.com/xtls/xray-core/infra/conf@v1.260327.0
got=$(go run .)
echo "$got"
[ "$got" = "$seen" ]
