package node

import (
	"context"
	"errors"
	"net"

	"github.com/miekg/dns"
)

// dialDemoResolver is the [Hooks.DialDNS] of a demo, whose queries must not leave the machine. Whatever the address, it
// connects to a resolver in memory, which answers one query with "no such name".
func dialDemoResolver(_ context.Context, network, _ string) (net.Conn, error) {
	if network != "udp" { // no answer is truncated, so no query needs TCP
		return nil, errors.New("the resolver of a demo answers only over UDP")
	}
	client, server := net.Pipe()
	go func() { // ends at the latest when the client is closed
		defer server.Close()
		b := make([]byte, dns.DefaultMsgSize)
		n, err := server.Read(b)
		query := new(dns.Msg)
		if err != nil || query.Unpack(b[:n]) != nil {
			return
		}
		if b, err := new(dns.Msg).SetRcode(query, dns.RcodeNameError).Pack(); err == nil {
			_, _ = server.Write(b) // the client may have given up
		}
	}()
	return client, nil
}
