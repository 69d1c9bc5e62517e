# Run by Home.Branch on the home's machine. The emulated router joins the home's network as 192.168.1.3. The machine itself
# leaves that network, and becomes a host of the LAN behind the router.
ip link add wan up type bridge
ip tuntap add tap0 mode tap
ip link set tap0 master wan up
ip link set eth0 master wan
ip addr flush dev eth0
ip tuntap add tap1 mode tap
echo 0 >/proc/sys/net/ipv6/conf/tap1/disable_ipv6
ip link set tap1 up
ip addr add 10.20.0.2/24 dev tap1
ip addr add fd20::2/64 dev tap1 nodad
ip route replace default via 10.20.0.1
ip route replace default via fd20::1

mkdir -p "$DIR/bin" "$DIR/proc" "$DIR/dev"
cd "$DIR"
for program in busybox bash ip wg wg-quick; do cp "$(command -v $program)" bin; done
cp --parents $(ldd bin/bash bin/ip bin/wg | grep -o '\s/[^ ]*' | sort -u) .
n=10
for module in $(modprobe -a -S "$RELEASE" --show-depends virtio_pci virtio_net wireguard | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
	xz -dcf "$module" >$((n += 1)).ko
done
(umask 077 && printf %s "$CONF" >wg0.conf)
cat >init <<'END'
#!/bin/bash -e
/bin/busybox --install /bin 2>&- || true # it leaves the real ip alone
export PATH=/bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
ln -s /proc/self/fd /dev/fd
for module in /*.ko; do insmod "$module" || true; done # some are for other processors
ip link set eth0 up
ip link set eth1 up
ip addr add 192.168.1.3/24 dev eth0
ip route add default via 192.168.1.1
ip addr add 10.20.0.1/24 dev eth1
ip addr add fd20::1/64 dev eth1 nodad
$(grep -o 'sysctl .*' /wg0.conf)
bash /bin/wg-quick up /wg0.conf
echo router ready
exec sleep 3600
END
chmod +x init
find . | busybox cpio -o -H newc >"$DIR.cpio"

exec qemu-system-x86_64 -accel tcg -cpu max -m 256 -nographic -no-reboot \
	-kernel "/boot/vmlinuz-$RELEASE" -initrd "$DIR.cpio" -append 'console=ttyS0 quiet panic=-1' \
	-netdev tap,id=wan,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=wan,romfile= \
	-netdev tap,id=lan,ifname=tap1,script=no,downscript=no -device virtio-net-pci,netdev=lan,romfile=,mac=52:54:00:00:00:02
