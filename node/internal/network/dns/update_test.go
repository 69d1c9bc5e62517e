package dns

import (
	"bytes"
	"context"
	"errors"
	"net"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/miekg/dns"
)

// updateOf returns an update that replaces records, which are given as in a zone file. As from Windows, its prerequisite is that
// the first name is no alias.
func updateOf(records ...string) []byte {
	m := new(dns.Msg).SetUpdate("64.100.in-addr.arpa.")
	for i, text := range records {
		rr, err := dns.NewRR(text)
		if err != nil {
			panic(err)
		}
		if i == 0 {
			m.RRsetNotUsed([]dns.RR{&dns.CNAME{Hdr: headerOf(rr.Header().Name, dns.TypeCNAME)}})
		}
		m.RemoveRRset([]dns.RR{rr})
		m.Insert([]dns.RR{rr})
	}
	m.Compress = true
	b, err := m.Pack()
	if err != nil {
		panic(err)
	}
	return b
}

// A device's update of its own reverse name is relayed byte for byte to the zone's resolver. No other update is.
func TestUpdates(t *testing.T) {
	const zone, device, relayed = "64.100.in-addr.arpa=", "100.64.0.4", ""
	own, other := reverse(device)+" PTR anna.corp.test.", reverse("100.64.0.6")+" PTR anna.corp.test."
	for _, c := range []struct {
		why, resolvers, from string
		update               []byte
		want                 string
	}{
		{"its own address", zone + "10.0.0.1", device, updateOf(own), relayed},
		{"from its other address", zone + "10.0.0.1", "fd00::4", updateOf(own), relayed},
		{"the second resolver", zone + "10.0.0.9," + zone + "10.0.0.1", device, updateOf(own), relayed},
		{"no resolver answers", zone + "10.0.0.9", device, updateOf(own), "SERVFAIL"},
		{"only a default resolver", "10.0.0.1", device, updateOf(own), "REFUSED"},
		{"the rules forbid the resolver", zone + "10.0.0.8", device, updateOf(own), "REFUSED"},
		{"another device's address", zone + "10.0.0.1", device, updateOf(other), "REFUSED"},
		{"another address as well", zone + "10.0.0.1", device, updateOf(other, own), "NOTIMP"},
		{"a delegation", zone + "10.0.0.1", device, updateOf(reverse(device) + " NS anna.corp.test."), "NOTIMP"},
		{"no reverse name", "corp.test=10.0.0.1", device, updateOf("anna.corp.test. PTR x."), "NOTIMP"},
		{"cut off", zone + "10.0.0.1", device, updateOf(own)[:45], "NOTIMP"},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := testServer(c.resolvers)
			// The bytes after the header stand for a signature, which a gateway could not encode again.
			response := slices.Concat(c.update[:2], []byte{0xa8, 0}, make([]byte, 8), []byte("signature"))
			var received []byte
			s.cfg.Dial = func(_ context.Context, _, address string) (net.Conn, error) {
				if address == "10.0.0.9:53" {
					return nil, errors.New("no route")
				}
				near, far := net.Pipe()
				go func() {
					received, _ = readDatagram(far)
					_, _ = far.Write(slices.Concat([]byte{^response[0]}, response[1:])) // another ID
					_, _ = far.Write(response)
				}()
				return near, nil
			}
			got := s.answerInside(t.Context(), ip(c.from), parse(c.update))
			if c.want == relayed {
				if !bytes.Equal(received, c.update) {
					t.Errorf("%s: the resolver got %x, want %x", c.why, received, c.update)
				}
				if !bytes.Equal(got, response) {
					t.Errorf("%s: the device got %x, want %x", c.why, got, response)
				}
				return
			}
			if summary(got) != c.want {
				t.Errorf("%s: the answer is %s, want %s", c.why, summary(got), c.want)
			}
			if received != nil {
				t.Errorf("%s: the resolver got %x, want nothing", c.why, received)
			}
		})
	}
}
