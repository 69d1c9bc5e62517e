#!/usr/bin/env bash
# A load balancer that uses DNAT moves a UDP flow by changing its rule and deleting the flow's conntrack entry. If the balancer also
# masquerades its backends' traffic with random ports, the removed backend's next packet opens a new flow. A WireGuard client (here
# wireguard-go of 2026-05-22) roams to that flow's port, and so returns to the removed backend.
# Needs Linux, root, go, ip, wg, nft, conntrack and ping. The test's traffic stays in network namespaces of its own.
#
# Seen:
#   after the deletion: endpoint has the balancer's port, the removed backend is silent
#   after a packet from the removed backend: endpoint has another port, the removed backend answers
set -euo pipefail
want=$(sed -n 's/^#   //p' "$0")
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
GOBIN=$dir go install golang.zx2c4.com/wireguard@v0.0.0-20260522210424-ecfc5a8d5446
cat >balancer.sh <<'SH'
umask 077
mount -t tmpfs none /run
host() { # NAME SUBNET TUNNEL-ADDRESS
	ip netns add "$1"
	ip link add "to-$1" up type veth peer eth0 netns "$1"
	ip addr add "$2.1/24" dev "to-$1"
	wg genkey | tee "$1.key" | wg pubkey >"$1.pub"
	ip netns exec "$1" sh -ec "ip addr add $2.2/24 dev eth0; ip link set eth0 up; ip route add default via $2.1
		./wireguard $1 >/dev/null 2>&1; wg set $1 private-key $1.key listen-port 51820; ip addr add $3/24 dev $1; ip link set $1 up"
}
ping_from() { ip netns exec "$1" ping -c1 -W3 "$2" >/dev/null; }
report() {
	state='is silent' port='another port'
	if ping_from client 10.9.0.1; then state=answers; fi
	if wg show client endpoints | grep -q ':51820$'; then port="the balancer's port"; fi
	echo "$1: endpoint has $port, the removed backend $state"
}
host client 192.0.2 10.9.0.2
host backend 198.51.100 10.9.0.1
echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'table ip lb { chain pre { type nat hook prerouting priority -100; iifname to-client udp dport 51820 dnat to 198.51.100.2; };
	chain post { type nat hook postrouting priority 100; oifname to-client masquerade fully-random; }; }'
wg set backend peer "$(cat client.pub)" allowed-ips 10.9.0.2/32
wg set client peer "$(cat backend.pub)" allowed-ips 10.9.0.1/32 endpoint 192.0.2.1:51820
ping_from client 10.9.0.1

# The new backend does not exist, so any answer comes from the removed backend.
nft 'flush chain ip lb pre; add rule ip lb pre iifname to-client udp dport 51820 dnat to 198.51.100.3'
conntrack -D -p udp --reply-src 198.51.100.2 >/dev/null 2>&1
report 'after the deletion'
ping_from backend 10.9.0.2
report 'after a packet from the removed backend'
SH
unshare --net --mount --pid --fork --mount-proc sh -e balancer.sh | tee seen
diff - seen <<<"$want"
