package notify

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"
	"time"

	"gatemesh/node/api"
)

// maxSyslog is the size that every receiver should accept, in bytes (RFC 5424 section 6.1).
const maxSyslog = 2048

// A server that refuses a message does so within refusalWait and a few round trips.
const refusalWait, maxRefusalWait = 300 * time.Millisecond, 3 * time.Second

func (s Sender) syslog(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) error {
	network, line := "tcp", syslogLine(m)
	switch {
	case u.Scheme == "udp":
		network = "udp"
	case r.Framing == api.FramingNewline:
		line += "\n" // RFC 6587 section 3.4.2
	default:
		line = fmt.Sprintf("%d %s", len(line), line) // RFC 5425 section 4.3, RFC 6587 section 3.4.1
	}
	began := time.Now()
	c, err := s.dial(ctx, network, u.Host)
	if err != nil {
		return err
	}
	wait := min(refusalWait+3*time.Since(began), maxRefusalWait)
	if u.Scheme == "tls" {
		c = tls.Client(c, tlsConfig(r, u))
	}
	defer c.Close()
	if _, err := c.Write([]byte(line)); err != nil {
		return err
	}
	return awaitRefusal(c, u.Scheme, wait)
}

// awaitRefusal returns nil if the server neither answers nor closes the connection within wait. Syslog has no
// acknowledgement, and a write succeeds before a refusal arrives: TLS 1.3 rejects a client certificate after the client's
// handshake has ended (RFC 8446 section 4.4.2.4), and a closed UDP port answers by ICMP.
func awaitRefusal(c net.Conn, scheme string, wait time.Duration) error {
	if err := c.SetReadDeadline(time.Now().Add(wait)); err != nil {
		return err
	}
	_, err := c.Read(make([]byte, 1))
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil
	case scheme == "tcp":
		return api.Errorf(api.Unavailable, "if the port expects TLS, write tls://; else try the other --framing",
			"the server answers or closes the connection, so it has not taken the message")
	case err == nil:
		return api.Errorf(api.Unavailable, "check the port", "the server answers, which a syslog server does not")
	case scheme == "tls":
		return api.Errorf(api.Unavailable, "give a client certificate that the server trusts with --cert and --key; else try the other --framing",
			"the server refuses the message: %v", err)
	}
	return err
}

// syslogLine follows RFC 5424. It has no structured data, since that needs an enterprise number.
func syslogLine(m Message) string {
	const daemon = 3 << 3
	level := map[string]int{api.SeverityCritical: 2, api.SeverityWarning: 4, "info": 6}[m.severity()]
	var texts []string
	for _, a := range m.Alerts {
		texts = append(texts, Summary(a))
	}
	line := fmt.Sprintf("<%d>1 %s %s gatemesh - %s - alert=%s status=%s rule=%s cluster=%s: %s",
		daemon|level, m.Time.UTC().Format("2006-01-02T15:04:05.000Z"), m.Sender, m.Status, m.ID, m.Status, m.Alerts[0].Rule, m.Cluster,
		Line(strings.Join(append(texts, m.Alerts[0].Details...), "; "), maxSyslog))
	return strings.ToValidUTF8(line[:min(len(line), maxSyslog)], "")
}
