package membership

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"

	"golang.org/x/net/dns/dnsmessage"
)

// resolveTo has every name resolve to the given IPv4 addresses. For "garbage" the answer is no DNS message.
func resolveTo(t *testing.T, answer string) {
	was := net.DefaultResolver
	t.Cleanup(func() { net.DefaultResolver = was })
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go answerQuery(server, answer)
		return client, nil
	}}
}

func answerQuery(c net.Conn, answer string) {
	defer c.Close()
	var m dnsmessage.Message
	b := make([]byte, 1024)
	if n, err := c.Read(b); err != nil || m.Unpack(b[2:n]) != nil || answer == "garbage" {
		_, _ = c.Write([]byte("\x00\x07garbage"))
		return
	}
	m.Response, m.RecursionAvailable = true, true
	for a := range strings.FieldsSeq(answer) {
		if q := m.Questions[0]; q.Type == dnsmessage.TypeA {
			m.Answers = append(m.Answers, dnsmessage.Resource{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
				Body:   &dnsmessage.AResource{A: netip.MustParseAddr(a).As4()},
			})
		}
	}
	b, _ = m.Pack()
	_, _ = c.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(b))), b...))
}

// A name server may answer anything. Only a limited number of unicast addresses is used.
func TestResolveNonsense(t *testing.T) {
	many := ""
	for i := range 200 {
		many += fmt.Sprintf("192.0.2.%d ", i+1)
	}
	for _, c := range []struct {
		name   string
		answer string
		want   int // addresses; 0 wants an error
	}{
		{"no address", "", 0},
		{"no DNS message", "garbage", 0},
		{"no unicast address", "0.0.0.0 224.0.0.1 255.255.255.255", 0},
		{"one unicast address", "0.0.0.0 192.0.2.1", 1},
		{"200 addresses", many, 8},
	} {
		t.Run(c.name, func(t *testing.T) {
			resolveTo(t, c.answer)
			if got, err := resolve(t.Context(), "vpn.example.org."); len(got) != c.want || (err != nil) != (c.want == 0) {
				t.Errorf("resolve = %v, %v; want %d addresses, and an error only for none", got, err, c.want)
			}
		})
	}
}

func TestMeshPublicFollowsItsName(t *testing.T) {
	m := &Manager{cfg: Config{MeshPublic: "vpn.example.org.:17001"}}
	m.meshPublic.Store(&lookup{})
	for _, step := range []struct {
		name   string
		answer string
		want   string
		failed bool
	}{
		{"first answer", "192.0.2.5", "192.0.2.5", false},
		{"loopback address", "127.0.1.1", "192.0.2.5", true},
		{"malformed answer", "garbage", "192.0.2.5", true},
		{"a second address", "192.0.2.4 192.0.2.5", "192.0.2.5", false},
		{"new address", "192.0.2.6", "192.0.2.6", false},
	} {
		resolveTo(t, step.answer)
		m.resolveMeshPublic(t.Context())
		want := lookup{addr: netip.MustParseAddrPort(step.want + ":17001"), failed: step.failed}
		if got := *m.meshPublic.Load(); got != want {
			t.Errorf("%s: address %v, failed: %v; want %v, %v", step.name, got.addr, got.failed, want.addr, want.failed)
		}
	}
}
