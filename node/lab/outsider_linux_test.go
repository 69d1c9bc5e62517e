//go:build lab

package lab_test

import (
	"io"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"gatemesh/node/lab/labtest"
)

var mdnsGroup = netip.MustParseAddrPort("224.0.0.251:5353")

// Two clusters share a LAN with a host that records everything and replays it: announcements as they were,
// announcements that name its own address, and the streams by which gateways joined. The clusters never list each
// other's gateways, the host gets in nowhere, and real gateways can still join.
func TestLabOutsider(t *testing.T) {
	lab := newLab(t)
	ours := []*labtest.Gateway{lab.Gateway("gw1"), lab.Gateway("gw2")}
	theirs, third, late := lab.Gateway("other"), lab.Gateway("gw3"), lab.Gateway("gw4")
	outsider := lab.Node("outsider", labtest.Internet|labtest.LAN, 200)
	hints := ours[0].RecordAll(labtest.LAN, mdnsGroup.Port()) // there, because most answers are sent by unicast
	streams := []*labtest.Recording{ours[0].RecordAll(labtest.LAN, meshPort), ours[0].RecordAll(labtest.Internet, meshPort)}

	key := drawKey(lab)
	for _, g := range ours {
		g.Start("--name", g.Name, "--key", key)
	}
	theirs.Start("--name", theirs.Name)
	for _, g := range append(slices.Clone(ours), theirs) {
		g.WaitReady()
	}
	waitOneCluster(lab, ours)
	token := strings.Fields(ours[0].CLI("token", "create", "--quiet"))[0]
	third.Start("--name", third.Name, "--join", token)
	third.WaitReady()
	ours = append(ours, third)
	waitOneCluster(lab, ours)

	heard := responses(hints)
	if len(heard) == 0 {
		t.Fatal("no mDNS announcement was recorded")
	}
	outsider.Multicast(mdnsGroup, heard)
	replayed, answered := 0, 0
	for _, r := range streams {
		for _, s := range r.Streams(meshPort) {
			if len(s) == 0 {
				continue
			}
			replayed++
			if replayIsAnswered(t, outsider, netip.AddrPortFrom(ours[0].Addr, meshPort), s) {
				answered++
			}
		}
	}
	t.Logf("%d announcements and %d streams replayed; %d streams answered beyond a handshake", len(heard), replayed, answered)
	if replayed < 2 {
		t.Errorf("%d streams were recorded, want at least 2", replayed)
	}
	if answered > 0 {
		t.Errorf("%d replayed streams were answered, want none", answered)
	}

	// A gateway that starts now gets announcements of members at a host that never answers. At first it gets no others.
	outsider.ListenSilently(meshPort)
	dials := outsider.RecordAll(labtest.LAN, meshPort)
	for _, g := range ours {
		g.BlockPorts(mdnsGroup.Port())
	}
	lies := pointing(t, heard, outsider.LAN)
	lied := make(chan struct{})
	t.Cleanup(func() { <-lied })
	go func() {
		defer close(lied)
		for {
			outsider.Multicast(mdnsGroup, lies)
			select {
			case <-t.Context().Done():
				return
			case <-time.After(100 * time.Millisecond):
			}
		}
	}()
	started := time.Now()
	late.Start("--name", late.Name, "--key", key)
	lab.Eventually(recoverLimit, "the new gateway dials the outsider", func() bool {
		return slices.ContainsFunc(dials.Packets(), func(p []byte) bool { return netip.AddrFrom4([4]byte(p[12:])) == late.LAN })
	})
	for _, g := range ours {
		g.BlockPorts()
	}
	late.WaitReady()
	ours = append(ours, late)
	waitOneCluster(lab, ours)
	took := time.Since(started)
	t.Logf("a gateway that starts beside %d false announcements is in its cluster after %v", len(lies), took.Round(time.Millisecond))

	if n := theirs.Status().Gateways; n != 1 {
		t.Errorf("the other cluster counts %d gateways, want 1", n)
	}
	for _, g := range ours {
		for _, m := range g.Gateways() {
			if !slices.ContainsFunc(ours, func(o *labtest.Gateway) bool { return o.Name == m.Name }) {
				t.Errorf("%s lists %q, which is no member of its cluster", g.Name, m.Name)
			}
		}
		for _, line := range strings.Split(g.Process.Log(), "\n") {
			if strings.Contains(line, theirs.Addr.String()) || strings.Contains(line, theirs.LAN.String()) {
				t.Errorf("the log of %s names the other cluster's gateway: %s", g.Name, line)
			}
		}
	}
}

// responses returns the recorded mDNS responses that announce a gateway.
func responses(r *labtest.Recording) (all [][]byte) {
	for _, p := range r.Packets() {
		var m dnsmessage.Message
		if b := labtest.Payload(p); m.Unpack(b) == nil && m.Response && slices.ContainsFunc(slices.Concat(m.Answers, m.Additionals), isHint) {
			all = append(all, b)
		}
	}
	return all
}

func isHint(r dnsmessage.Resource) bool {
	return r.Header.Type == dnsmessage.TypeTXT && strings.Contains(r.Header.Name.String(), "_gatemesh")
}

// pointing changes the addresses in responses to another one.
func pointing(t *testing.T, all [][]byte, at netip.Addr) (altered [][]byte) {
	t.Helper()
	for _, b := range all {
		var m dnsmessage.Message
		if err := m.Unpack(b); err != nil {
			t.Fatal(err)
		}
		for _, section := range []*[]dnsmessage.Resource{&m.Answers, &m.Additionals} {
			*section = slices.DeleteFunc(*section, func(r dnsmessage.Resource) bool { return r.Header.Type == dnsmessage.TypeAAAA })
			for i := range *section {
				if (*section)[i].Header.Type == dnsmessage.TypeA {
					(*section)[i].Body = &dnsmessage.AResource{A: at.As4()}
				}
			}
		}
		b, err := m.Pack()
		if err != nil {
			t.Fatal(err)
		}
		altered = append(altered, b)
	}
	return altered
}

// replayIsAnswered replays a recorded stream, and reports whether the answer is more than a TLS handshake and an alert.
func replayIsAnswered(t *testing.T, from *labtest.Node, to netip.AddrPort, stream []byte) bool {
	t.Helper()
	conn, err := from.Dial(to, 5*time.Second)
	if err != nil {
		t.Errorf("dial the mesh port: %v", err)
		return false
	}
	defer conn.Close()
	if _, err := conn.Write(stream); err != nil {
		return false // closed already
	}
	_ = conn.SetReadDeadline(time.Now().Add(5 * time.Second))
	got, err := io.ReadAll(conn)
	if err != nil && strings.Contains(err.Error(), "timeout") {
		t.Errorf("the gateway holds a replayed stream open: %v", err)
	}
	// ServerHello, the member's certificate and an alert are less than 2 KiB. Replayed gossip is answered with
	// what only members can read.
	const tlsHandshake = 0x16
	return stream[0] == tlsHandshake && len(got) > 2<<10
}
