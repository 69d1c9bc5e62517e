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

func TestResolveNonsense(t *testing.T) {
	many := ""
	for i := range 200 {
		many += fmt.Sprintf("192.0.2.%d ", i+1)
	}
	for answer, want := range map[string]int{
		"": 0, "garbage": 0, "0.0.0.0 224.0.0.1 255.255.255.255": 0, "0.0.0.0 192.0.2.1": 1, many: 8,
	} {
		resolveTo(t, answer)
		if got, err := resolve(t.Context(), "vpn.example.org."); len(got) != want || (err != nil) != (want == 0) {
			t.Errorf("%.40q: %d addresses, %v; want %d", answer, len(got), err, want)
		}
	}
}

func TestMeshPublicFollowsItsName(t *testing.T) {
	m := &Manager{cfg: Config{MeshPublic: "vpn.example.org.:17001"}}
	m.meshPublic.Store(&lookup{})
	for _, step := range []struct {
		answer, want string
		failed       bool
	}{
		{"192.0.2.5", "192.0.2.5", false},
		{"127.0.1.1", "192.0.2.5", true},
		{"garbage", "192.0.2.5", true},
		{"192.0.2.4 192.0.2.5", "192.0.2.5", false},
		{"192.0.2.6", "192.0.2.6", false},
	} {
		resolveTo(t, step.answer)
		m.resolveMeshPublic(t.Context())
		if got := m.meshPublic.Load(); got.addr.String() != step.want+":17001" || got.failed != step.failed {
			t.Errorf("%+v: %v, failed: %v", step, got.addr, got.failed)
		}
	}
}
