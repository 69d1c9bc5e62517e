//go:build lab

package lab_test

import "fmt"

// This file imitates other programs on a gateway's host, by their interfaces and firewall rules. The host has 192.0.2.1
// on the internet, where the neighbour is, and 198.51.100.1 on the LAN, where the server is.

const (
	hostPublic      = "192.0.2.1"
	hostLAN         = "198.51.100.1"
	neighbourPublic = "192.0.2.40"
	serverLAN       = "198.51.100.40"
	otherDevice     = "100.64.9.9" // the address of a device that this gateway does not serve
)

// hostProgram is a program that routes or translates packets on a gateway's host.
type hostProgram struct {
	name   string
	boot   func(h *sharedHost) // sets up what exists before the program and the gateway; may be nil
	start  func(h *sharedHost)
	flags  []string // of the gateway
	routed string   // a routed network of the gateway; "": none

	foreign []hostFlow // pass or are lost alike with and without a gateway
	// pass only because the program makes the host a router for everybody, and so not if the gateway was first
	transit []hostFlow
	devices []hostFlow // exist only with a gateway
}

var hostPrograms = []hostProgram{
	{
		name:    "Docker",
		start:   startDocker,
		flags:   []string{"--open-firewall"},
		foreign: dockerFlows,
		devices: []hostFlow{
			{from: "device", to: hostLAN + ":8080", seen: "device"},
			{from: "device", to: serverLAN, seen: hostLAN},
			{from: "web as " + otherDevice, to: "172.17.0.3", seen: lost},
			{from: "web as " + otherDevice, to: serverLAN, seen: lost},
		},
	},
	{
		name:    "Docker in a routed network",
		start:   startDocker,
		flags:   []string{"--open-firewall"},
		routed:  "172.17.0.0/16",
		foreign: dockerFlows,
		devices: []hostFlow{
			{from: "device", to: hostLAN + ":8080", seen: "device"},
			{from: "device", to: "172.17.0.2", seen: "device"},
			{from: "web", to: "device", seen: "172.17.0.2"},
		},
	},
	{
		name:  "k3s",
		start: startK3s,
		foreign: []hostFlow{
			{from: "remote", to: "10.42.0.2", seen: "10.42.1.2"},
			{from: "server", to: "10.42.0.2", seen: "10.42.1.0"},
			{from: "pod", to: "10.42.1.2", seen: "10.42.0.2"},
			{from: "pod", to: "10.42.0.3", seen: "10.42.0.2"},
			{from: "pod", to: "10.43.0.10", seen: "10.42.0.2"},
			{from: "pod", to: neighbourPublic, seen: hostPublic},
			{from: "neighbour", to: hostPublic + ":30080", seen: "10.42.0.0"},
		},
		transit: []hostFlow{{from: "neighbour", to: serverLAN, seen: neighbourPublic}},
		devices: []hostFlow{
			{from: "device", to: "10.42.0.2", seen: "device"},
			{from: "device", to: "10.43.0.10", seen: "10.42.0.1"}, // kube-proxy masquerades
			{from: "pod as " + otherDevice, to: "10.42.0.3", seen: lost},
		},
	},
	{
		name:  "libvirt",
		start: startLibvirt,
		foreign: []hostFlow{
			{from: "hidden", to: serverLAN, seen: hostLAN},
			{from: "hidden", to: "192.168.122.3", seen: "192.168.122.2"},
			{from: "neighbour", to: "192.168.122.2", seen: lost},
			{from: "server", to: "192.168.100.2", seen: serverLAN},
			{from: "routed", to: serverLAN, seen: "192.168.100.2"},
		},
		transit: []hostFlow{{from: "neighbour", to: serverLAN, seen: neighbourPublic}},
		devices: []hostFlow{
			{from: "device", to: "192.168.100.2", seen: "device"},
			{from: "device", to: "192.168.122.2", seen: lost}, // libvirt rejects it
			{from: "routed as " + otherDevice, to: serverLAN, seen: lost},
		},
	},
	{
		name:    "Proxmox",
		boot:    bootProxmox,
		start:   startProxmox,
		foreign: proxmoxFlows,
		devices: []hostFlow{
			{from: "device", to: "198.51.100.60", seen: hostLAN},
			{from: "guarded as " + otherDevice, to: serverLAN, seen: lost},
		},
	},
	{
		name: "Proxmox in a routed network",
		boot: bootProxmox,
		start: func(h *sharedHost) {
			startProxmox(h)
			addOtherExit(h)
		},
		routed: "198.51.100.0/24",
		foreign: append([]hostFlow{
			{from: "exit as " + otherDevice, to: "198.51.100.60", seen: otherDevice},
			{from: "exit as " + otherDevice, to: "198.51.100.61", seen: otherDevice},
			{from: "guarded", to: otherDevice, seen: "198.51.100.60"},
		}, proxmoxFlows...),
		devices: []hostFlow{
			{from: "device", to: "198.51.100.60", seen: "device"},
			{from: "device", to: "198.51.100.60:8", seen: lost}, // the machine's firewall drops it
			{from: "device", to: "198.51.100.61", seen: "device"},
			{from: "device", to: serverLAN, seen: "device"},
			{from: "guarded", to: "device", seen: "198.51.100.60"},
			{from: "neighbour as " + otherDevice, to: "198.51.100.60", seen: lost},
		},
	},
	{
		name:  "SNAT rule",
		start: startSNAT,
		foreign: []hostFlow{
			{from: "host", to: serverLAN, seen: hostLAN},
			{from: "neighbour", to: serverLAN, seen: lost},
		},
		devices: []hostFlow{
			{from: "device", to: serverLAN, seen: "198.51.100.101"},
			{from: "device", to: "203.0.113.40", seen: hostPublic},
		},
	},
}

var dockerFlows = []hostFlow{
	{from: "web", to: serverLAN, seen: hostLAN},
	{from: "web", to: "172.17.0.3", seen: "172.17.0.2"},
	{from: "web", to: "172.18.0.2", seen: lost},
	{from: "other", to: neighbourPublic, seen: hostPublic},
	{from: "neighbour", to: hostPublic + ":8080", seen: neighbourPublic},
	{from: "neighbour", to: "172.17.0.3", seen: lost},
	{from: "neighbour", to: serverLAN, seen: lost},
}

// startDocker follows Docker 27, which closes the chain FORWARD only if it switches forwarding on itself.
func startDocker(h *sharedHost) {
	h.bridge("docker0", "172.17.0", "web", "database")
	h.bridge("br-0123456789ab", "172.18.0", "other")
	h.sh("host", `
		[ $(sysctl -n net.ipv4.ip_forward) = 1 ] || { sysctl -qw net.ipv4.ip_forward=1; iptables -P FORWARD DROP; }
		iptables -N DOCKER; iptables -N DOCKER-ISOLATION-STAGE-1; iptables -N DOCKER-ISOLATION-STAGE-2; iptables -t nat -N DOCKER
		iptables -A FORWARD -j DOCKER-ISOLATION-STAGE-1
		iptables -t nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
		network() {
			iptables -A DOCKER-ISOLATION-STAGE-1 -i $1 ! -o $1 -j DOCKER-ISOLATION-STAGE-2
			iptables -A DOCKER-ISOLATION-STAGE-2 -o $1 -j DROP
			iptables -A FORWARD -o $1 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
			iptables -A FORWARD -o $1 -j DOCKER
			iptables -A FORWARD -i $1 -j ACCEPT
			iptables -t nat -A POSTROUTING -s $2 ! -o $1 -j MASQUERADE
		}
		network docker0 172.17.0.0/16; network br-0123456789ab 172.18.0.0/16
		for p in tcp udp; do
			iptables -t nat -A DOCKER ! -i docker0 -p $p --dport 8080 -j DNAT --to-destination 172.17.0.2:7
			iptables -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p $p --dport 7 -j ACCEPT
		done`)
}

// startK3s makes the host and the server the nodes of a cluster with flannel's VXLAN. The service 10.43.0.10 leads to a
// pod on the host, and the node port 30080 to a pod on the server.
func startK3s(h *sharedHost) {
	const flannel = `sysctl -qw net.ipv4.ip_forward=1
		ip link add flannel.1 address 02:00:00:00:42:0%[1]d up type vxlan id 1 dstport 8472 dev eth1 nolearning
		ip address add 10.42.%[1]d.0/32 dev flannel.1
		ip neighbour add 10.42.%[2]d.0 lladdr 02:00:00:00:42:0%[2]d dev flannel.1
		bridge fdb add 02:00:00:00:42:0%[2]d dev flannel.1 dst %[3]s
		ip route add 10.42.%[2]d.0/24 via 10.42.%[2]d.0 dev flannel.1 onlink`
	h.sh("host", fmt.Sprintf(flannel, 0, 1, serverLAN))
	h.sh("server", fmt.Sprintf(flannel, 1, 0, hostLAN))
	h.bridge("cni0", "10.42.0", "pod", "backend")
	h.addGuest("server", "veth0", "remote", "10.42.1.2/24", "10.42.1.1")
	h.sh("server", "ip address add 10.42.1.1/24 dev veth0")
	h.sh("host", `
		iptables -A FORWARD -m conntrack --ctstate INVALID -j DROP
		iptables -A FORWARD -s 10.42.0.0/16 -j ACCEPT; iptables -A FORWARD -d 10.42.0.0/16 -j ACCEPT
		nat() { iptables -t nat -A "$@"; }
		nat PREROUTING ! -s 10.42.0.0/16 -d 10.43.0.10 -j MARK --or-mark 0x4000
		nat PREROUTING -d 10.43.0.10 -j DNAT --to-destination 10.42.0.3
		for p in tcp udp; do
			nat PREROUTING -m addrtype --dst-type LOCAL -p $p --dport 30080 -j MARK --or-mark 0x4000
			nat PREROUTING -m addrtype --dst-type LOCAL -p $p --dport 30080 -j DNAT --to-destination 10.42.1.2:7
		done
		iptables -t nat -N KUBE-POSTROUTING; nat POSTROUTING -j KUBE-POSTROUTING
		nat KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
		nat KUBE-POSTROUTING -j MARK --xor-mark 0x4000
		nat KUBE-POSTROUTING -j MASQUERADE
		nat POSTROUTING -s 10.42.0.0/16 -d 10.42.0.0/16 -j RETURN
		nat POSTROUTING -s 10.42.0.0/16 ! -d 224.0.0.0/4 -j MASQUERADE
		nat POSTROUTING ! -s 10.42.0.0/16 -d 10.42.0.0/24 -j RETURN
		nat POSTROUTING ! -s 10.42.0.0/16 -d 10.42.0.0/16 -j MASQUERADE`)
}

// startLibvirt starts the default network, with NAT, and a routed network.
func startLibvirt(h *sharedHost) {
	h.bridge("virbr0", "192.168.122", "hidden", "second")
	h.bridge("virbr1", "192.168.100", "routed")
	h.sh("host", `sysctl -qw net.ipv4.ip_forward=1
		for chain in FWX FWI FWO; do iptables -N LIBVIRT_$chain; iptables -A FORWARD -j LIBVIRT_$chain; done
		network() {
			iptables -A LIBVIRT_FWX -i $1 -o $1 -j ACCEPT
			iptables -A LIBVIRT_FWI -d $2 -o $1 $3 -j ACCEPT; iptables -A LIBVIRT_FWI -o $1 -j REJECT
			iptables -A LIBVIRT_FWO -s $2 -i $1 -j ACCEPT; iptables -A LIBVIRT_FWO -i $1 -j REJECT
		}
		network virbr0 192.168.122.0/24 '-m conntrack --ctstate RELATED,ESTABLISHED'; network virbr1 192.168.100.0/24
		iptables -t nat -A POSTROUTING -s 192.168.122.0/24 ! -d 192.168.122.0/24 -j MASQUERADE`)
}

var proxmoxFlows = []hostFlow{
	{from: "server", to: "198.51.100.60", seen: serverLAN},
	{from: "server", to: "198.51.100.60:8", seen: lost},
	{from: "server", to: "198.51.100.61", seen: serverLAN},
	{from: "guarded", to: serverLAN, seen: "198.51.100.60"},
	{from: "guarded", to: "198.51.100.61", seen: "198.51.100.60"},
	{from: "neighbour", to: "198.51.100.61", seen: lost},
	{from: "server", to: "10.60.0.61", seen: lost}, // a second subnet on the bridge
}

// bootProxmox moves the host's address on the LAN to a bridge, which is an uplink.
func bootProxmox(h *sharedHost) {
	h.sh("host", `ip link add vmbr0 address 02:00:00:00:60:01 up type bridge
		ip address flush dev eth1; ip link set eth1 master vmbr0
		ip address add `+hostLAN+`/24 dev vmbr0; ip address add 10.60.0.1/24 dev vmbr0
		ip route add default via `+serverLAN+` metric 100; sysctl -qw net.ipv4.conf.all.rp_filter=2`)
}

// startProxmox starts two virtual machines. "guarded" has the firewall, which admits port 7, and so a bridge of its own.
func startProxmox(h *sharedHost) {
	h.addGuest("host", "tap100i0", "guarded", "198.51.100.60/24", hostLAN)
	h.addGuest("host", "tap101i0", "open", "198.51.100.61/24", hostLAN)
	h.sh("open", "ip address add 10.60.0.61/24 dev eth0")
	h.sh("host", `ip link set tap101i0 master vmbr0
		ip link add fwbr100i0 up type bridge; ip link set tap100i0 master fwbr100i0
		ip link add fwpr100p0 up master vmbr0 type veth peer name fwln100i0; ip link set fwln100i0 up master fwbr100i0
		iptables -N PVEFW-FORWARD; iptables -N tap100i0-IN; iptables -A FORWARD -j PVEFW-FORWARD
		iptables -A PVEFW-FORWARD -m conntrack --ctstate INVALID -j DROP
		iptables -A PVEFW-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
		iptables -A PVEFW-FORWARD -m physdev --physdev-in fwln+ --physdev-is-bridged -j tap100i0-IN
		for p in tcp udp; do iptables -A tap100i0-IN -p $p --dport 7 -j ACCEPT; done
		iptables -A tap100i0-IN -j DROP`)
}

// addOtherExit imitates another gateway on the LAN, which serves otherDevice.
func addOtherExit(h *sharedHost) {
	h.addMachine("exit").JoinLAN(2)
	h.sh("exit", "ip address add "+otherDevice+" dev lo")
	for _, machine := range []string{"guarded", "open"} {
		h.sh(machine, "ip route add "+otherDevice+" via 198.51.100.2")
	}
}

// startSNAT sends the devices to the LAN from a second address, as the rule of Nyr's installer does.
func startSNAT(h *sharedHost) {
	h.sh("neighbour", "ip address add 203.0.113.40 dev lo")
	h.sh("host", `ip address add 198.51.100.101/24 dev eth1; ip route add 203.0.113.40 via `+neighbourPublic+`
		iptables -t nat -A POSTROUTING -s 100.64.0.0/12 -o eth1 -j SNAT --to 198.51.100.101`)
}
