#!/bin/sh
# boot.sh IMAGE DIRECTORY CGROUP NAME boots a Debian with systemd as PID 1, in the caller's network namespace.
# The machine's changes to IMAGE are in memory, at the empty DIRECTORY. CGROUP is an empty group of cgroup2.
set -eu
image=$1 dir=$2 cgroup=$3 name=$4
if [ $$ != 1 ]; then
	echo $$ >"$cgroup/cgroup.procs"
	exec unshare --cgroup --mount --pid --uts --ipc --fork --kill-child sh "$0" "$@"
fi

mount -t tmpfs -o mode=755 none "$dir"
cd "$dir"
mkdir upper work root
mount -t overlay -o "lowerdir=$image,upperdir=upper,workdir=work" none root
cd root

# Read-only mounts keep the machine's programs from changing the host's kernel settings by accident. This is no sandbox: the
# machine's root is the host's root, and can mount them again and make device nodes.
mount -t proc none proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro none sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs -o mode=755 none dev
mkdir dev/net dev/pts
for device in 'null c 1 3' 'zero c 1 5' 'full c 1 7' 'random c 1 8' 'urandom c 1 9' 'tty c 5 0' 'net/tun c 10 200'; do
	mknod -m 666 dev/$device
done
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx

echo "$name" >etc/hostname
: >etc/machine-id
: >etc/resolv.conf
for unit in systemd-sysctl.service systemd-binfmt.service getty.target timers.target nginx.service; do
	ln -s /dev/null etc/systemd/system/$unit
done
for unit in docker containerd podman netavark firewalld; do # a test starts what it needs
	rm -f etc/systemd/system/*.wants/$unit*
done
rm -f etc/systemd/system/dbus-org.fedoraproject.FirewallD1.service

pivot_root . mnt
umount -l /mnt
exec setpriv --bounding-set=-sys_time,-sys_module,-sys_boot,-sys_rawio env -i container=other /lib/systemd/systemd
