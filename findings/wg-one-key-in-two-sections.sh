#!/usr/bin/env bash
# wireguard-tools 1.0.20210914, wireguard-go 0.0.20220316: of two [Peer] sections with one key, neither wins.
#
# `wg setconf` says nothing, and makes a peer that neither section describes: it has the preshared key of the first and
# only the AllowedIPs of the second, though several AllowedIPs lines in one section add up.
# Needs Debian 12 and root, for a network namespace.
set -euo pipefail
seen='preshared key of the first section
10.0.0.3/32 10.0.0.4/32'

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get -qq -o APT::Sandbox::User=root download wireguard-tools=1.0.20210914-1+b1 wireguard-go=0.0.20220316-1+b4
for deb in *.deb; do dpkg -x "$deb" .; done
PATH=$dir/usr/bin:$PATH
cat >run <<'SH'
mount -t tmpfs none /run
wireguard-go wg0 >/dev/null 2>&1
interface="[Interface]
PrivateKey = $(wg genkey)"
peer="[Peer]
PublicKey = $(wg genkey | wg pubkey)"
psk=$(wg genpsk)
printf "%s\n" "$interface" "$peer" "PresharedKey = $psk" "AllowedIPs = 10.0.0.2/32" \
	"$peer" "AllowedIPs = 10.0.0.3/32" "AllowedIPs = 10.0.0.4/32" >wg0.conf
wg setconf wg0 wg0.conf 2>&1
[ "$(wg show wg0 preshared-keys | cut -f2)" = "$psk" ] && echo "preshared key of the first section"
wg show wg0 allowed-ips | cut -f2
SH
got=$(unshare --net --mount --pid --kill-child bash -e run)
echo "$got"
[ "$got" = "$seen" ]
