//go:build lab

package lab_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client/control"
)

// These tests follow the pages in docs/tutorials. With -v they print each command and its whole output.

func TestLabTutorialThreeGateways(t *testing.T) {
	r := newReader(t)
	r.bootGateways(labtest.Internet | labtest.LAN)
	r.boot(r.Node("laptop", labtest.Internet, 50))
	r.follow("three-gateways.md", map[string]func(){
		"cut the power of gw2": func() { r.machines["gw2"].powerOff() },
		"Switch gw2 on again":  func() { r.powerOn(r.machines["gw2"]) },
	})
}

// TestLabTutorialFleet runs three of the thin clients as programs, and the other 297 in the test's process.
func TestLabTutorialFleet(t *testing.T) {
	r := newReader(t)
	r.bootGateways(labtest.Internet | labtest.LAN)
	r.boot(r.Node("laptop", labtest.Internet, 50))
	for i := 1; i <= 3; i++ {
		r.boot(r.Node(fmt.Sprint("till", i), labtest.Internet, 50+i))
	}
	for i := 1; i <= 20; i++ {
		r.boot(r.Node(fmt.Sprint("br", i), labtest.Internet, 60+i))
	}
	branch := r.Segment("branch", netip.MustParsePrefix("10.77.7.0/24"))
	router := branch.Plug(r.machines["br7"].Node, 1)[0]
	pc := r.boot(r.Node("pc", 0, 0))
	branch.Plug(pc.Node, 20)
	pc.Run("ip", "route", "add", "default", "via", router.String())

	r.boot(r.Node("desk", labtest.LAN, 210))
	r.greetLikeVNC(r.machines["till1"].Node)
	server := r.boot(r.Node("shop", labtest.LAN, 200))
	listener, err := server.Listen(netip.AddrPortFrom(server.LAN, 80))
	if err != nil {
		t.Fatal(err)
	}
	shop := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "Welcome to the shop system") })
	web := &httptest.Server{Listener: listener, Config: &http.Server{Handler: shop}}
	web.Start()
	t.Cleanup(web.Close)

	r.follow("thin-clients-and-branches.md", map[string]func(){
		"start the other 297":  func() { r.startTills(4, 300) },
		"cut the power of gw2": func() { r.machines["gw2"].powerOff() },
	})
}

// greetLikeVNC stands in for a VNC server on the node. It sends the server's first message, and hangs up.
func (r *reader) greetLikeVNC(n *labtest.Node) {
	listener, err := n.Listen(netip.AddrPortFrom(netip.IPv4Unspecified(), 5900))
	if err != nil {
		r.t.Fatal(err)
	}
	var serving sync.WaitGroup
	serving.Go(func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			fmt.Fprintln(conn, "RFB 003.008")
			conn.Close()
		}
	})
	r.t.Cleanup(func() {
		listener.Close()
		serving.Wait()
	})
}

// startTills connects the thin clients with these numbers, with the enrol key that the tutorial has created.
func (r *reader) startTills(first, last int) {
	const starting = 30 // clients at a time, see TestLabConnectFleet
	text, err := os.ReadFile(filepath.Join(r.machines["gw1"].home, "enrol.key"))
	if err != nil {
		r.t.Fatal(err)
	}
	key, err := control.ParseEnrolKey(strings.TrimSpace(string(text)))
	if err != nil {
		r.t.Fatal(err)
	}
	var clients []*fleetClient
	var shop *labtest.Node
	for i := first; i <= last; i++ {
		if len(clients)%10 == 0 {
			shop = r.Node(fmt.Sprint("shop", i), labtest.Internet, 100+i/10)
		}
		name := fmt.Sprint("till", i)
		clients = append(clients, newFleetClient(r.t, shop, name, filepath.Join(r.dir, name), &key))
	}
	var running errgroup.Group
	r.t.Cleanup(func() {
		if err := running.Wait(); err != nil {
			r.t.Error(err)
		}
	})
	for i, c := range clients {
		r.Eventually(stepLimit, "a thin client connects", func() bool { return connected(r.t.Context(), clients[:i]) > i-starting })
		running.Go(func() error { return c.Run(r.t.Context()) })
	}
}

// TestLabTutorialWgEasy has no container: wireguard-go serves the files that wg-easy 15.4.0 has written, and a script
// stands in for docker.
func TestLabTutorialWgEasy(t *testing.T) {
	r := newReader(t)
	r.bootGateways(labtest.Internet | labtest.LAN)
	laptop := r.boot(r.Node("laptop", labtest.Internet, 50))
	volume, err := filepath.Abs("../cli/importer/testdata/wg-easy-15.4.0")
	if err != nil {
		t.Fatal(err)
	}
	r.install("docker", fmt.Sprintf(`case "$*" in
"cp wg-easy:/etc/wireguard "*) cp -r %[1]q "$3" ;;
"start wg-easy") grep -v ^Post %[1]q/wg0.conf >/etc/wireguard/wg0.conf; wg-quick up wg0 >/run/docker.log 2>&1; echo wg-easy ;;
"stop wg-easy") wg-quick down wg0 >/run/docker.log 2>&1; echo wg-easy ;;
"update --restart=no wg-easy") echo wg-easy ;;
*) exit 1 ;;
esac`, volume))
	r.write("laptop/wg0.conf", `[Interface]
PrivateKey = 6N80vxrDRxsBxj4GUQ+H/3vkjjawlvkS/1mSyoCF6GI=
Address = 10.68.0.2/24
DNS = 10.68.0.1

[Peer]
PublicKey = qrUv6yf6OdNDSiC0AHAH2PD7oIKd1SP371g8VxuhjDA=
PresharedKey = 7bYzoLDbS9akxDtA+j1iikChhCrttf1336urSncH7QA=
AllowedIPs = 0.0.0.0/0
Endpoint = vpn.example.org:51820
`)
	for m, command := range map[*computer]string{
		r.machines["gw1"]: "docker start wg-easy",
		laptop:            "cp wg0.conf /etc/wireguard; wg-quick up wg0",
	} {
		if out, err := m.run(command); err != nil {
			t.Fatalf("%s: %v: %s", command, err, out)
		}
	}
	r.follow("from-wg-easy.md", map[string]func(){
		"cut the power of gw1": func() { r.machines["gw1"].powerOff() },
	})
}
