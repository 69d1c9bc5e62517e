# Run by Lab.Machine on a node whose two interfaces are bridged to the emulated machine.
for i in 0 1; do
	ip link add br$i up type bridge
	ip tuntap add tap$i mode tap
	ip link set tap$i master br$i up
	ip link set eth$i master br$i
	ip addr flush dev eth$i
done
ip addr add "$OUTSIDE" dev br1

mkdir -p "$DIR/bin" "$DIR/proc" "$DIR/dev" "$DIR/sys" "$DIR/tmp" "$DIR/run/lock" "$DIR/var"
cd "$DIR"
ln -s ../run var/run
cp "$(command -v busybox)" bin
cp "$PROGRAM" bin/gatemesh
for program in $PROGRAMS; do cp "$(command -v "$program")" bin; done
for library in $(ldd bin/* 2>/dev/null | grep -o ' /[^ ]*\|	/[^ ]*' | sort -u); do cp --parents "$library" .; done
n=100
for module in $(modprobe -a -d "$ROOT/" -S "$RELEASE" --show-depends crc32c_generic virtio_pci virtio_net $MODULES tun nf_conntrack_netlink nft_ct \
	nft_chain_nat nft_nat nft_masq nft_fib_inet nft_reject_inet nft_connlimit nft_limit | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
	xz -dcf "$module" >$((n += 1)).ko
done

card() { echo "-device $1,netdev=$2,mac=52:54:00:00:00:0$3,romfile="; }
cards="-netdev tap,id=tap0,ifname=tap0,script=no,downscript=no -netdev tap,id=tap1,ifname=tap1,script=no,downscript=no"
if $TAGGED; then
	# This kernel may lack 802.1Q. So the machine is also the switch that adds the tags, with three more cards that have no address.
	cards="$cards $(card virtio-net-pci tap0 0) $(card virtio-net-pci tap1 1) -netdev hubport,id=port,hubid=0 $(card virtio-net-pci port 2)
		-netdev hubport,id=trunk,hubid=0 $(card "$MODEL" trunk 3)"
else
	cards="$cards $(card "$MODEL" tap0 0) $(card "$MODEL" tap1 1)"
fi

cat >init <<END
#!/bin/busybox sh
/bin/busybox --install /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
ln -s /proc/self/fd/0 /dev/stdin
mount -t tmpfs -o size=2g tmp /tmp
for module in /*.ko; do insmod \$module; done
echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
ip link set lo up
for link in /sys/class/net/eth*; do
	name=card\$(cut -c 17 \$link/address)
	ip link set \${link##*/} name \$name
	ip link set \$name up
done
internet=card0 lan=card1
if $TAGGED; then
	internet=card3.10 lan=card3.11
	for i in 0 1; do
		ip link add switch\$i type bridge
		for card in card2 card3; do ip link add link \$card name \$card.1\$i type vlan id 1\$i; done
		for port in card\$i card2.1\$i; do ip link set \$port master switch\$i; done
		for link in switch\$i card2.1\$i card3.1\$i; do ip link set \$link up; done
	done
fi
ip addr add $INTERNET dev \$internet
ip addr add $LAN dev \$lan
ip route add default dev \$internet
nc -ll -p 1 -e sh &
until ping -c 1 -W 1 ${OUTSIDE%/*} >/dev/null; do sleep 1; done
echo machine ready
exec sleep 3600
END
chmod +x init
find . | busybox cpio -o -H newc >"$DIR.cpio"

exec qemu-system-x86_64 -accel tcg -cpu max -smp "$CORES" -m 1024 -nographic -no-reboot \
	-kernel "$ROOT/boot/vmlinuz-$RELEASE" -initrd "$DIR.cpio" -append 'console=ttyS0 quiet panic=-1' $cards
