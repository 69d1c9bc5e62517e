// Package lab tests the real gatemesh program with stock WireGuard clients in network namespaces, which
// [gatemesh/node/lab/labtest] makes. The tests need Linux, root and the build tag lab:
//
//	go test -tags lab ./node/lab                                  # the main job, about three minutes
//	GATEMESH_TEST=long go test -tags lab -timeout 60m ./node/lab  # all tests
//	go test -tags lab -v -run 'TestLabKill$' ./node/lab -lab.full # the figures of one test, in its long form
//
// A missing program is a failure. On Debian:
//
//	apt-get install wireguard-tools wireguard-go iperf3 nftables iproute2 iputils-ping procps util-linux
//	apt-get install iptables ethtool bind9-dnsutils prometheus squid tinyproxy-bin # for the long run
//	apt-get install openssh-server postgresql samba smbclient curl xrdp freerdp2-x11 xvfb xdotool # for TestLabPrograms
//	apt-get install vsftpd tftpd-hpa nfs-ganesha nfs-ganesha-mem libnfs-utils curl # for TestLabOffice
//
// There are two kinds of check. Must and Eventually can fail the test: they assert safety properties, counts, and that
// a device reconnects. Measure logs a time, a loss or an amount of memory beside its target, and Report a throughput or
// a cost in CPU time. Neither fails the test.
package lab
