#!/usr/bin/env bash
# Linux 7.3: whether the reverse path filter follows a policy rule with ports depends on other, unrelated rules.
#
# Answers from UDP port 7 leave by wan, by a rule with "iif lo". Strict rp_filter drops the datagrams for port 7 that come in on wan
# all the same, until any rule with a port and without "iif lo" exists, even one that does nothing. Only such a rule makes the
# kernel read the ports for the filter (fib_rule_requires_fldissect in include/net/fib_rules.h).
# Needs root, for network namespaces, and iproute2. It uses the running kernel.
set -euo pipefail
seen='with the rule: 0 of 1 arrived
and an unrelated rule: 1 of 1 arrived'

got=$(unshare --net --mount bash -e <<'SH'
mount -t tmpfs none /run
ip netns add far
ip link add wan type veth peer name wan netns far
ip link add lan type veth peer name lan2
ip address add 192.0.2.1/24 dev wan
for link in lo lan lan2 wan; do ip link set $link up; done
ip -n far address add 192.0.2.2/24 dev wan
ip -n far address add 10.0.0.2/32 dev wan
ip -n far link set wan up
ip -n far route add 192.0.2.1 dev wan src 10.0.0.2
ip -n far neighbour add 192.0.2.1 dev wan lladdr "$(ip -br link show wan | awk '{ print $3 }')"
echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter
ip route add 10.0.0.0/24 dev lan
ip route add 10.0.0.0/24 via 192.0.2.2 table 7
sleep 2
arrived() { awk '$1 == "Udp:" && $3 ~ /^[0-9]/ { print $3 }' /proc/net/snmp; } # NoPorts
try() {
	before=$(arrived)
	ip netns exec far bash -c 'echo >/dev/udp/192.0.2.1/7'
	sleep 1
	echo "$1: $(($(arrived) - before)) of 1 arrived"
}
ip rule add iif lo ipproto udp sport 7 table 7
try "with the rule"
ip rule add ipproto tcp dport 9 nop
try "and an unrelated rule"
SH
)
echo "$got"
[ "$got" = "$seen" ]
