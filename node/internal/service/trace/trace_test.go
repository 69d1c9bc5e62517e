package trace

import (
	"net/netip"
	"strings"
	"testing"
	"unicode"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/vpn"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/packet"
)

func FuzzParseDestination(f *testing.F) {
	for _, seed := range []string{"a.example.org:443", "10.0.0.1:udp/53", "[fd00::5]:22", "fd00::5", "fe80::1%x", "printer"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		host, port, err := parseDestination(text)
		if err == nil && (host == "" || protocolNumbers[port.Protocol] == 0 || strings.ContainsFunc(text, unicode.IsSpace)) {
			t.Errorf("%q is read as %q, %+v", text, host, port)
		}
	})
}

func FuzzDecodeTraceCall(f *testing.F) {
	for _, to := range []string{"10.0.0.1:53", "[fd00::1]:53"} {
		b, _ := cbor.Marshal(traceCall{Flow: vpn.Flow{From: netip.MustParseAddr("100.64.0.2"), To: netip.MustParseAddrPort(to), Protocol: filter.UDP}})
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := mesh.Decode[traceCall](b)
		if err != nil {
			return
		}
		var p filter.Packet
		if p.Parse(packet.Datagram(netip.AddrPortFrom(c.Flow.From, 1), c.Flow.To, c.Payload)) == 0 || p.Dst != c.Flow.To.Addr() {
			t.Errorf("%+v gives the packet %+v", c, p)
		}
	})
}

func TestSummaryNeedsAnAnswer(t *testing.T) {
	trace := api.Trace{Steps: []api.Check{{Name: "device", Result: api.OK}, {Name: "probe", Result: api.Skipped}}}
	if summarize(&trace, "anna", "printer"); trace.Result != api.Warn || trace.Step != "probe" {
		t.Errorf("without a probe: %+v", trace)
	}
}
