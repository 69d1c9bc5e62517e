//go:build lab

package lab_test

import (
	"net/netip"
	"os"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// fileWithHook is like file, and adds a PostUp line.
func (s *stockServer) fileWithHook(command string) string {
	text, err := os.ReadFile(s.file())
	if err != nil {
		s.t.Fatal(err)
	}
	return s.write("wg0.conf", strings.Replace(string(text), "[Interface]\n", "[Interface]\nPostUp = "+command+"\n", 1))
}

// The server had NAT only on its uplink. One LAN has a route to the clients, and the other LAN has none.
func TestLabImportNATOnUplink(t *testing.T) {
	lab := newLab(t)
	s := newStockServer(t, lab, labtest.WireGuardPort, "10.8.0.1/24")
	g := s.gws[0]
	nas := lab.Node("nas", 0, 0)
	vault := lab.Node("vault", 0, 0)
	outside := lab.Node("outside", labtest.Internet, 60)
	office := lab.Segment("office", prefixList("192.168.7.0/24")...)
	closed := lab.Segment("closed", prefixList("192.168.8.0/24")...)
	router, atNAS := office.Plug(g.Node, 2)[0], office.Plug(nas, 5)[0]
	inClosed, atVault := closed.Plug(g.Node, 2)[0], closed.Plug(vault, 5)[0]
	nas.Run("ip", "route", "add", "10.8.0.0/24", "via", router.String())
	remote := netip.MustParseAddr("203.0.113.7") // the client is on the uplink's segment, and would reach outside.Addr directly
	outside.Run("ip", "address", "add", remote.String(), "dev", "lo")
	g.Run("ip", "route", "add", remote.String(), "via", outside.Addr.String())
	file := s.peer("10.8.0.2/32")
	phone := lab.Client("phone", file)
	own := file.Addresses[0].Addr()
	port := uint16(8000)
	seenAt := func(server *labtest.Node, at netip.Addr) netip.Addr {
		port++
		return sourceSeen(t, phone.Node, server, netip.AddrPortFrom(at, port))
	}
	wantSeen := func(server *labtest.Node, at, want netip.Addr) {
		lab.Eventually(recoverLimit, server.Name+" sees "+want.String(), func() bool { return seenAt(server, at) == want })
	}

	g.Start("--name", g.Name, "--import", s.fileWithHook("iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE"), "--yes")
	g.WaitReady()
	phone.Up()
	wantSeen(outside, remote, g.Addr)
	wantSeen(nas, atNAS, own)
	lab.Eventually(recoverLimit, "the office reaches the client", func() bool { return answersPing(nas, own.String()) })
	lab.Must(!seenAt(vault, atVault).IsValid(), "the LAN without a route back stays unreachable")
	lab.Must(!listsProblem(g.CLI("status")), "status has no problem")

	g.CLI("network", "remove", "closed")
	wantSeen(vault, atVault, inClosed)
}

// A dry run beside the running server refuses what the import will refuse, with and without a running gateway.
func TestLabImportDryRun(t *testing.T) {
	lab := newLab(t)
	s := newStockServer(t, lab, 443, "10.8.0.1/24")
	g := s.gws[0]
	s.peer("10.8.0.2/32")
	s.start()
	path := s.file()
	want := func(refusal string, flags ...string) {
		t.Helper()
		args := append([]string{g.Program(), "--socket", g.Socket(), "import", path, "--dry-run"}, flags...)
		out, err := g.Try("", args...)
		if refusal == "" && err != nil {
			t.Errorf("import --dry-run %q = %v, want success\n%s", flags, err, out)
		}
		if refusal != "" && (err == nil || !strings.Contains(err.Error(), refusal)) {
			t.Errorf("import --dry-run %q = %v, want the refusal %q\n%s", flags, err, refusal, out)
		}
	}
	other := g.Stock(labtest.Module, labtest.Config{PrivateKey: s.conf.PrivateKey, ListenPort: 444, Addresses: prefixList("10.9.0.1/24")})
	other.Up()
	check := func() {
		t.Helper()
		want("")
		want("port :444 is not free", "--port", "444")
		g.Run("ip", "route", "add", "10.8.0.0/24", "dev", "eth0", "metric", "500")
		want("collides with this host's 10.8.0.0/24 dev eth0")
		g.Run("ip", "route", "del", "10.8.0.0/24", "dev", "eth0", "metric", "500")
		g.Run("ip", "link", "add", "wg0", "type", "bridge")
		want("already has an interface wg0")
		g.Run("ip", "link", "del", "wg0")
		g.Run("ip", "address", "add", "10.8.0.1/16", "dev", "eth0")
		want("10.8.0.1 collides with this host's address on eth0")
		g.Run("ip", "address", "del", "10.8.0.1/16", "dev", "eth0")
	}
	check()
	g.Start()
	g.WaitReady()
	check()
}

// The host's firewall forwards only for wg0, and the server's tunnel address is the host's address in the LAN.
func TestLabImportLeavesHostWorking(t *testing.T) {
	lab := newLab(t)
	s := newStockServer(t, lab, labtest.WireGuardPort, "192.168.7.2/32")
	g := s.gws[0]
	nas := lab.Node("nas", 0, 0)
	office := lab.Segment("office", prefixList("192.168.7.0/24")...)
	atGateway := office.Plug(g.Node, 2)[0].String()
	atNAS := office.Plug(nas, 5)[0].String()
	g.Run("nft", `table inet own { chain forward { type filter hook forward priority filter; policy drop; `+
		`iifname "wg0" accept; oifname "wg0" accept; }; }`)
	phone := lab.Client("phone", s.peer("10.8.0.2/32"))
	check := func() {
		t.Helper()
		g.WaitReady()
		lab.Eventually(recoverLimit, "the client reaches the LAN", func() bool { return answersPing(phone.Node, atNAS) })
		lab.Must(answersPing(phone.Node, atGateway), "the client reaches the server's address")
		lab.Must(answersPing(nas, atGateway), "the LAN reaches the host")
		status := g.CLI("status")
		lab.Must(!listsProblem(status), "status has no problem:\n%s", status)
	}

	g.Start("--name", g.Name)
	g.WaitReady()
	g.CLI("import", s.file(), "--yes")
	phone.Up()
	check()

	g.Kill()
	out, err := g.Try("", g.Program(), "doctor", "--data", g.Data)
	lab.Must(err == nil && !strings.Contains(out, "inet own"), "doctor checks the firewall for wg0: %v\n%s", err, out)
	g.Start()
	check()

	g.Kill()
	g.Start("--tun-name", "vpn0", "--open-firewall")
	check()
	lab.Must(!strings.Contains(g.Run("nft", "list", "tables"), "wg0"), "the table for the former name is gone")
}
