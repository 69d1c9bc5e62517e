# Run by Home.Kernel on the home's machine, 192.168.1.2. The emulated one joins its network as 192.168.1.3.
# The tunnel's address stays out here and is routed, so that pings are timed by the real clock.
ip link add home up type bridge
ip tuntap add tap0 mode tap
ip link set tap0 master home up
ip link set eth0 master home
ip addr flush dev eth0
ip addr add 192.168.1.2/24 dev home
ip addr add "$INNER" dev lo
ip route add "$LAN" via 192.168.1.3 src "$INNER"

mkdir -p "$DIR/bin" "$DIR/proc" "$DIR/dev"
cd "$DIR"
cp "$(command -v busybox)" "$(command -v wg)" bin
cp --parents $(ldd bin/wg | grep -o '/[^ ]*') .
n=10
for module in $(modprobe -a -S "$RELEASE" --show-depends virtio_pci virtio_net wireguard | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
	xz -dcf "$module" >$((n += 1)).ko
done
echo "$CONF" >wg0.conf
cat >init <<END
#!/bin/busybox sh
/bin/busybox --install /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in /*.ko; do insmod \$module; done
echo 1 >/proc/sys/net/ipv4/ip_forward
ip link set eth0 up
ip addr add 192.168.1.3/24 dev eth0
ip route add default via 192.168.1.1
ip route add $INNER via 192.168.1.2
ip link add wg0 type wireguard
wg setconf wg0 /wg0.conf
nc -l -p 1 -e sh -c 'ip link set wg0 up; ip route add $LAN dev wg0' &
until netstat -ltn | grep -q ':1 '; do :; done
echo kernel ready
exec sleep 3600
END
chmod +x init
find . | busybox cpio -o -H newc >"$DIR.cpio"

exec qemu-system-x86_64 -accel tcg -cpu max -m 256 -nographic -no-reboot \
	-kernel "/boot/vmlinuz-$RELEASE" -initrd "$DIR.cpio" -append 'console=ttyS0 quiet panic=-1' \
	-netdev tap,id=home,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=home,romfile=
