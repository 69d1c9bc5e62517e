//go:build lab && !race

// The browser tests have Chromium use the page of the real program, with stock WireGuard clients, in a lab. They need
// root, what node/lab/labtest and node/internal/directory/directorytest need, and Debian's chromium and zbar-tools:
//
//	go test -tags lab ./node/internal/admin                     # one browser test
//	GATEMESH_TEST=long go test -tags lab ./node/internal/admin  # all browser tests
//
// A test that fails prints what each person saw, and saves a screenshot.

package admin_test

import (
	"context"
	"io"
	"net"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"gatemesh/node/lab/labtest"
)

const (
	patience = 90 * time.Second // ends a wait that is in vain, on the slowest machine
	password = "correct horse battery"
	nobody   = 65534 // a user without privileges
)

// inner is every gateway's address inside the tunnel.
var inner = netip.MustParseAddr("100.64.0.1")

// A site is a lab with a desk, on which a browser runs.
type site struct {
	*labtest.Lab
	t       *testing.T
	desk    *labtest.Node
	browser context.Context
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newSite(t *testing.T) *site {
	t.Helper()
	labtest.SkipUnlessLong(t, "a browser is slow", TestBrowserFirstStart)
	t.Parallel()
	s := &site{Lab: labtest.New(t), t: t}
	s.desk = s.Node("desk", labtest.Internet, 251)
	// Chromium aborts its requests when an address appears, as the link-local address does after a second.
	check(t, s.desk.Sysctl("net/ipv6/conf/all/disable_ipv6", "1"))

	path, err := exec.LookPath("chromium")
	check(t, err)
	options := append(chromedp.DefaultExecAllocatorOptions[:], // as root, chromedp adds --no-sandbox
		chromedp.ExecPath(path), chromedp.DisableGPU, chromedp.IgnoreCertErrors,
		chromedp.Flag("disable-quic", true), chromedp.Flag("disable-component-update", true),
		// Nobody sees the address bar, which would take a process for each window.
		chromedp.Flag("disable-features", "Translate,WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,"+
			"PreloadTopChromeWebUI,InitialWebUI,WebUIReloadButton,SpareRendererForSitePerProcess"),
		chromedp.ModifyCmdFunc(func(cmd *exec.Cmd) {
			onDesk := s.desk.Command(context.Background(), cmd.Args...)
			cmd.Path = onDesk.Path
			cmd.Args = onDesk.Args
			cmd.Env = onDesk.Env
			cmd.SysProcAttr = onDesk.SysProcAttr
		}))
	ctx, stop := chromedp.NewExecAllocator(context.Background(), options...)
	t.Cleanup(stop)
	s.browser, stop = chromedp.NewContext(ctx)
	t.Cleanup(stop)
	check(t, chromedp.Do(s.browser))
	return s
}

// gateway starts a gateway as root, on a host of its own.
func (s *site) gateway(name string, flags ...string) *labtest.Gateway {
	s.t.Helper()
	g := s.Gateway(name)
	g.OwnBootID()
	g.Start(append(flags, "--name", name)...)
	g.WaitReady()
	return g
}

func pageOf(g *labtest.Gateway) string { return "https://" + g.Addr.String() + ":7443" }

// file writes a file that is removed after the test, and returns its path.
func (s *site) file(name string, content []byte) string {
	s.t.Helper()
	path := filepath.Join(s.t.TempDir(), name)
	check(s.t, os.WriteFile(path, content, 0o600))
	return path
}

// user adds a user, and returns a person who is logged in as that user at the gateway.
func (s *site) user(g *labtest.Gateway, name, role string) *person {
	s.t.Helper()
	g.CLI("user", "add", "--role", role, "--password", "file:"+s.file("password", []byte(password)), name)
	p := s.person(name, g)
	p.open(pageOf(g))
	p.settle()
	if read[bool](p, `probe.shows("No administrator yet")`) {
		p.click("I have an account")
	}
	p.logIn(name, password)
	p.see("My devices")
	return p
}

// connect starts a stock client with a file, and returns when a ping has passed the tunnel.
func (s *site) connect(name, file string) *labtest.Client {
	s.t.Helper()
	conf, err := labtest.ParseConfig(file)
	check(s.t, err)
	c := s.Client(name, conf)
	c.Up()
	s.Eventually(patience, name+" gets through the tunnel", func() bool { return answered(c) })
	return c
}

func answered(c *labtest.Client) bool {
	_, err := c.PingOnce(inner, time.Second)
	return err == nil
}

// lend makes a server on this machine's loopback reachable on the loopback of the nodes, under the same URL.
func (s *site) lend(server string, nodes ...*labtest.Node) {
	s.t.Helper()
	u, err := url.Parse(server)
	check(s.t, err)
	for _, n := range nodes {
		l, err := n.Listen(netip.MustParseAddrPort(u.Host))
		check(s.t, err)
		s.t.Cleanup(func() { l.Close() })
		go func() {
			for c, err := l.Accept(); err == nil; c, err = l.Accept() {
				go relay(c, u.Host)
			}
		}()
	}
}

func relay(in net.Conn, to string) {
	defer in.Close()
	out, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	go func() {
		defer out.Close()
		_, _ = io.Copy(out, in) // either side hangs up
	}()
	_, _ = io.Copy(in, out)
}
