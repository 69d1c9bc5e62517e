#!/usr/bin/env bash
# BIRD 2.0.12: a new interface gets the addresses of a deleted interface of the same name, although the kernel has none.
#
# If a kernel protocol has `learn`, BIRD scans the interfaces as soon as one goes down. The scan no longer finds the
# interface, so BIRD ignores the removal of its addresses, and keeps them until a scan finds the new interface. So the
# address of a crashed program's TUN is announced again before the restarted program has added it. BIRD skips the extra
# scan if the last scan was recent, so `scan time 1` avoids that.
# Needs Debian 12 and root, for a network namespace.
set -euo pipefail
seen='scan time 60: before 203.0.113.1/32; deleted; created again 203.0.113.1/32
scan time 1: before 203.0.113.1/32; deleted; created again'

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
apt-get -qq -o APT::Sandbox::User=root download bird2=2.0.12-7 libssh-gcrypt-4
for deb in *.deb; do dpkg -x "$deb" .; done
PATH=$dir/usr/sbin:$PATH
LD_LIBRARY_PATH=$(echo "$dir"/usr/lib/*-linux-gnu)
export LD_LIBRARY_PATH
cat >run <<'SH'
cat >bird.conf <<END
router id 192.0.2.1;
protocol device { scan time $1; }
protocol direct { interface "vpn0"; ipv4; }
protocol kernel { learn; ipv4; }
END
bird -c bird.conf -s bird.ctl
create() { ip link add vpn0 up type veth peer name other && ip link set other up; }
routes() { sleep "$1" && birdc -s bird.ctl show route | grep -o '^[0-9][0-9./]*' | sed 's/^/ /'; }
create
ip address add 203.0.113.1/32 dev vpn0
before=$(routes 3)
ip link delete vpn0
deleted=$(routes 0.5)
create
echo "scan time $1: before$before; deleted$deleted; created again$(routes 2)"
SH
got=$(for seconds in 60 1; do unshare --net --pid --kill-child bash -e run $seconds; done)
echo "$got"
[ "$got" = "$seen" ]
