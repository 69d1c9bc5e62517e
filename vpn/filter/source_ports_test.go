package filter

import (
	"testing"
	"time"

	"gatemesh/vpn/vpntest"
)

// A host may return a device's packet with another destination. WasSent must vouch for no other packet in the device's
// name, or a neighbour of the host could open connections with the device's rights.
func TestWasSent(t *testing.T) {
	for _, f := range families {
		segment := tcp(f.anna, f.server, 40000, 443, tcpACK)
		syn := tcp(f.anna, f.server, 40000, 443, tcpSYN)
		ping := vpntest.EchoRequest(f.anna, f.server, 7, 1, nil)
		for _, tt := range []struct {
			name           string
			sent, returned []byte
			after          time.Duration
			want           bool
		}{
			{"another destination", syn, tcp(f.anna, f.router, 40000, 8443, tcpSYN), 0, true},
			{"a second later", segment, segment, time.Second, true},
			{"too late", segment, segment, sentWithin, false},
			{"a SYN after a segment of a connection", segment, syn, 0, false},
			{"another source port", syn, tcp(f.anna, f.server, 40001, 443, tcpSYN), 0, false},
			{"another source address", syn, tcp(f.bob, f.server, 40000, 443, tcpSYN), 0, false},
			{"another protocol", segment, udp(f.anna, f.server, 40000, 443), 0, false},
			{"a ping to another destination", ping, vpntest.EchoRequest(f.anna, f.router, 7, 1, nil), 0, true},
			{"a ping with another ID", ping, vpntest.EchoRequest(f.anna, f.server, 8, 1, nil), 0, false},
		} {
			t.Run(f.anna.String()+"/"+tt.name, func(t *testing.T) {
				var flows Flows
				flows.NoteSent(parsed(t, tt.sent), start)
				if got := flows.WasSent(parsed(t, tt.returned), start+tt.after); got != tt.want {
					t.Errorf("WasSent = %v, want %v", got, tt.want)
				}
			})
		}
	}
}
