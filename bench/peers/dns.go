package main

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

const (
	serverDomain     = "server.example" // the upstream resolver gives iperfAddr to all names in it
	forwardedQueries = 20_000           // of one run
	openQueries      = 32               // at a time
)

// queryJob has the child process ask for the addresses of names in serverDomain, each name once.
type queryJob struct {
	Server netip.Addr
	Names  int
}

// queries measures what a forwarded DNS query costs. A plain WireGuard server has dnsmasq beside it.
func (l *lab) queries(c candidate, add func(string, float64)) (err error) {
	defer func() { err = errors.Join(err, l.stopForwarding(c), l.unplugServer(serverLink)) }()
	g, err := l.startResolving(c, "dns")
	if err != nil {
		return err
	}
	forwarder := &gateway{process: g.process}
	host := []*gateway{g}
	if c.plain() {
		forwarder.process, err = l.dnsmasq(gatewayNS, g.inner.String(), "--server="+iperfAddr, "--cache-size=4096")
		if err != nil {
			return err
		}
		host = append(host, forwarder)
	}
	child, err := l.startLoad(job{Queries: &queryJob{g.inner, forwardedQueries}}, -1)
	if err != nil {
		return err
	}
	defer child.end()
	before, err1 := forwarder.cpu()
	got, all, err2 := child.phase(host...)
	after, err3 := forwarder.cpu()
	if err := errors.Join(err1, err2, err3); err != nil {
		return err
	}
	add("forwarded query, whole host, µs", all.Seconds()*1e6/forwardedQueries)
	add("forwarded query, name server's process, µs", (after-before).Seconds()*1e6/forwardedQueries)
	add("forwarded queries/s", forwardedQueries/got.Seconds)
	return nil
}

// startResolving starts a gateway as for the part "bulk", its client, and an upstream resolver at the server. gatemesh
// gets a data directory for this part alone, and forwards to that resolver.
func (l *lab) startResolving(c candidate, part string) (*gateway, error) {
	if err := l.plugServer(serverLink); err != nil {
		return nil, err
	}
	if _, err := l.dnsmasq(serverNS, iperfAddr, "--address=/"+serverDomain+"/"+iperfAddr, "--local-ttl=300"); err != nil {
		return nil, err
	}
	if !c.plain() {
		c.name += "-" + part
	}
	devices := l.devicesOf(1)
	isNew := l.enrolled[l.dataOf(c, devices)] == nil
	g, err := l.startForwarding(c, -1, devices, deviceLink, serverLink)
	if err != nil {
		return nil, err
	}
	if !c.plain() && isNew {
		commands := []string{"dns set --inside on --resolvers " + iperfAddr}
		if part == "domain" {
			commands = append(commands,
				fmt.Sprintf("network add named --domains *.%s --resolves-to %s/32 --via %s", serverDomain, iperfAddr, gatewayNS))
		}
		for _, command := range commands {
			args := append(strings.Fields(command), "--yes", "--socket", filepath.Join(l.dataOf(c, devices), "gatemesh.sock"))
			if _, err := l.run("", filepath.Join(l.dir, c.program), args...); err != nil {
				return nil, err
			}
		}
	}
	time.Sleep(settleWrites)
	if err := l.connect(g, devices[0]); err != nil {
		return nil, err
	}
	if _, err := l.in(clientNS, "", "ping", "-q", "-c", "1", "-w", fmt.Sprint(tries), g.inner.String()); err != nil {
		return nil, fmt.Errorf("the tunnel does not carry: %w\n%s", err, g.text())
	}
	return g, nil
}

// dnsmasq starts a name server that reads none of the machine's files.
func (l *lab) dnsmasq(ns, addr string, flags ...string) (*process, error) {
	args := []string{
		"dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--pid-file=",
		"--user=root", "--group=root", "--log-facility=-", "--bind-interfaces", "--listen-address=" + addr,
	}
	p, err := l.start(ns, -1, nil, slices.Concat(args, flags)...)
	if err != nil {
		return nil, err
	}
	return p, l.until(p, "dnsmasq, of the package dnsmasq-base", func() bool { return strings.Contains(p.text(), "started") })
}

// run keeps openQueries queries open. It fails unless each gets an address.
func (j *queryJob) run() (got outcome, err error) {
	conn, err := net.DialUDP("udp4", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(j.Server, 53)))
	if err != nil {
		return got, err
	}
	defer conn.Close()
	began := time.Now()
	if err := conn.SetDeadline(began.Add(stepLimit)); err != nil {
		return got, err
	}
	for got.Delivered < j.Names {
		for ; got.Sent < min(j.Names, got.Delivered+openQueries); got.Sent++ {
			if err := sendQuery(conn, got.Sent); err != nil {
				return got, fmt.Errorf("send a query: %w", err)
			}
		}
		if got.Resolved, err = readAddress(conn); err != nil {
			return got, fmt.Errorf("read answer %d: %w", got.Delivered+1, err)
		}
		got.Delivered++
	}
	got.Seconds = time.Since(began).Seconds()
	return got, nil
}

// sendQuery asks for the address of the i-th name.
func sendQuery(conn net.Conn, i int) error {
	name := dnsmessage.MustNewName(fmt.Sprintf("n%d.%s.", i, serverDomain))
	m := dnsmessage.Message{
		Header:    dnsmessage.Header{ID: uint16(i), RecursionDesired: true},
		Questions: []dnsmessage.Question{{Name: name, Type: dnsmessage.TypeA, Class: dnsmessage.ClassINET}},
	}
	b, err := m.Pack()
	if err != nil {
		return err
	}
	_, err = conn.Write(b)
	return err
}

// readAddress returns the address in the next answer.
func readAddress(conn net.Conn) (netip.Addr, error) {
	b := make([]byte, 512)
	n, err := conn.Read(b)
	if err != nil {
		return netip.Addr{}, err
	}
	var m dnsmessage.Message
	if err := m.Unpack(b[:n]); err != nil {
		return netip.Addr{}, err
	}
	for _, answer := range m.Answers {
		if record, ok := answer.Body.(*dnsmessage.AResource); ok {
			return netip.AddrFrom4(record.A), nil
		}
	}
	return netip.Addr{}, fmt.Errorf("no address, and the code %v", m.RCode)
}
