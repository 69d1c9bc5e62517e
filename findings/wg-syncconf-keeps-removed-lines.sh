#!/usr/bin/env bash
# wireguard-tools 1.0.20210914, wireguard-go 0.0.20220316: `wg syncconf` keeps a preshared key and a keepalive that
# were taken out of the file.
#
# wg(8) describes syncconf as setconf without the disruption, but setconf drops both. So a server that is reloaded this
# way demands a key that its file does not show, until its next restart.
# Needs Debian 12 and root, for a network namespace.
set -euo pipefail
seen='syncconf: PublicKey PresharedKey AllowedIPs PersistentKeepalive
setconf: PublicKey AllowedIPs'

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
printf "%s\n" "$interface" "$peer" "AllowedIPs = 10.0.0.2/32" >after.conf
printf "%s\n" "$(<after.conf)" "PresharedKey = $(wg genpsk)" "PersistentKeepalive = 25" >before.conf
for reload in syncconf setconf; do
	wg setconf wg0 before.conf
	wg $reload wg0 after.conf
	echo $reload: $(wg showconf wg0 | sed "1,/^\[Peer/d; s/ .*//")
done
SH
got=$(unshare --net --mount --pid --kill-child bash -e run)
echo "$got"
[ "$got" = "$seen" ]
