package labtest

import (
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
)

// Xray starts Xray-core on the node with a WireGuard outbound, and returns a local address and the process. Datagrams
// sent to that address go through the tunnel to target. Xray sends nothing before the first such datagram.
func (n *Node) Xray(conf Config, target netip.AddrPort) (netip.AddrPort, *Process) {
	n.lab.tb.Helper()
	program, err := buildXray()
	if err != nil {
		n.lab.tb.Fatalf("%s: %v", n.Name, err)
	}
	file := filepath.Join(n.lab.dir, n.Name+"-xray.json")
	text, err := json.Marshal(conf.xray())
	if err == nil {
		err = os.WriteFile(file, text, 0o600)
	}
	if err != nil {
		n.lab.tb.Fatalf("%s: configure Xray: %v", n.Name, err)
	}
	p := n.Start("xray"+base36(interfaces.Add(1)), nil, program, file, target.String())
	n.lab.Eventually(runLimit, n.Name+": Xray listens", func() bool { return strings.Contains(p.Log(), "xray ready") })
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), target.Port()), p
}

// xray returns the configuration as Xray's DeviceConfig.
func (c Config) xray() map[string]any {
	key := func(s string) string {
		k, _ := base64.StdEncoding.DecodeString(s) // Xray refuses an invalid key
		return hex.EncodeToString(k)
	}
	var addresses, peers []any
	for _, a := range c.Addresses {
		addresses = append(addresses, a.Addr())
	}
	for _, p := range c.Peers {
		peers = append(peers, map[string]any{
			"public_key":     key(p.PublicKey),
			"pre_shared_key": key(p.PresharedKey),
			"endpoint":       p.Endpoint,
			"keep_alive":     p.Keepalive,
			"allowed_ips":    p.AllowedIPs,
		})
	}
	return map[string]any{
		"secret_key":    key(c.PrivateKey),
		"endpoint":      addresses,
		"peers":         peers,
		"mtu":           1420,
		"is_client":     true,
		"no_kernel_tun": true,
	}
}
