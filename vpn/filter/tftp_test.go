package filter

import (
	"testing"
	"time"
)

var annaReadsByTFTP = Rule{From: 0, To: 1, Ports: []Ports{{UDP, tftpPort, tftpPort}}}

func TestTFTPRequestAdmitsOneTransfer(t *testing.T) {
	atEachGateway(t, func(s *deviceGateway, f family) {
		request := udp(f.anna, f.bob, 4000, tftpPort)
		data := func(port uint16) []byte { return udp(f.bob, f.anna, port, 4000) }
		ack := func(port uint16) []byte { return udp(f.anna, f.bob, 4000, port) }
		s.filter = between(annaReadsByTFTP)
		s.wantPass("without a request", false, data(5000), ack(5000))
		s.wantPass("request", true, request)
		s.wantPass("the client cannot begin the transfer", false, ack(5000))
		s.wantPass("another port of the client", false, udp(f.bob, f.anna, 5000, 4001))
		s.wantPass("another protocol", false, tcp(f.bob, f.anna, 5000, 4000, tcpSYN), tcp(f.bob, f.anna, 5000, 4000, tcpACK))
		s.wantPass("transfer", true, data(5000), ack(5000), tooBig(f.anna, f.bob, data(5000)), fragmentOf(data(5000), 0, 16), fragmentOf(data(5000), 2, 8))
		s.wantPass("an answer from the port of the request", true, data(tftpPort))
		s.wantPass("a second transfer", false, data(5001), ack(5001))
		s.wantPass("the next request, at once", true, request, data(5001), ack(5001))
		for range 10 {
			s.now += time.Minute
			s.wantPass("a long transfer", true, data(5000), ack(5000))
		}
		s.filter = between()
		s.wantPass("without the rule", false, data(5000), ack(5000))

		s.filter = between(annaReadsByTFTP)
		s.wantPass("request", true, request)
		s.filter = between()
		s.wantPass("the rule ends before the transfer", false, data(5002))
		s.filter = between(annaReadsByTFTP)
		s.now += shortLife
		s.wantPass("too late", false, data(5002))
	})
}

func TestTFTPTransferHasThePinOfItsRequest(t *testing.T) {
	f := families[0]
	p := officePolicy()
	p.Rules = []Rule{annaReadsByTFTP, {From: 1, To: 0, Ports: annaReadsByTFTP.Ports}}
	for _, c := range []struct {
		name          string
		request, data []byte
		asked         Direction
	}{
		{"the device asks", udp(f.anna, f.server, 4000, tftpPort), udp(f.server, f.anna, 5000, 4000), FromDevice},
		{"the server asks", udp(f.server, f.anna, 4000, tftpPort), udp(f.anna, f.server, 5000, 4000), ToDevice},
	} {
		t.Run(c.name, func(t *testing.T) {
			filter := Compile(p)
			flows := new(Flows)
			want := Pin{Exit: 7, Inbound: c.asked == ToDevice}
			filter.passes(parsed(t, c.request), c.asked, flows, start)
			flows.Pin(parsed(t, c.request), c.asked, want, start)
			if !filter.passes(parsed(t, c.data), c.asked.opposite(), flows, start) {
				t.Error("the first packet of the transfer is dropped")
			}
			if got := flows.PinOf(parsed(t, c.data), c.asked.opposite(), start); got != want {
				t.Errorf("the transfer has the pin %v, want %v", got, want)
			}
		})
	}
}
