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
		if err != nil {
			return
		}
		if host == "" {
			t.Errorf("%q is read without a host", text)
		}
		if protocolNumbers[port.Protocol] == 0 {
			t.Errorf("%q is read with the port %+v", text, port)
		}
		if strings.ContainsFunc(text, unicode.IsSpace) {
			t.Errorf("%q is accepted with a space", text)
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
		datagram := packet.Datagram(netip.AddrPortFrom(c.Flow.From, 1), c.Flow.To, c.Payload)
		if p.Parse(datagram) == 0 {
			t.Fatalf("%+v gives no valid packet", c)
		}
		if p.Dst != c.Flow.To.Addr() {
			t.Errorf("%+v gives a packet to %v", c, p.Dst)
		}
	})
}

func TestSummaryNeedsAnAnswer(t *testing.T) {
	trace := api.Trace{Steps: []api.Check{{Name: "device", Result: api.OK}, {Name: "probe", Result: api.Skipped}}}
	summarize(&trace, "anna", "printer")
	if trace.Result != api.Warn {
		t.Errorf("the result without a probe is %v, want a warning", trace.Result)
	}
	if trace.Step != "probe" {
		t.Errorf("the step without a probe is %q, want probe", trace.Step)
	}
}
