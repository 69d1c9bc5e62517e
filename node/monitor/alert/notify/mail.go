package notify

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/textproto"
	"net/url"
	"strings"

	"github.com/wneessen/go-mail"

	"gatemesh/node/api"
)

func (s Sender) mail(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) error {
	msg, err := newMail(r, m)
	if err != nil {
		return err
	}
	dial := func(context.Context, string, string) (net.Conn, error) { // go-mail's context ends after the greeting
		c, err := s.dial(ctx, "tcp", u.Host)
		if err == nil && u.Scheme == "smtps" {
			c = tls.Client(c, tlsConfig(r, u))
		}
		return c, err
	}
	options := []mail.Option{mail.WithDialContextFunc(dial), mail.WithTLSConfig(tlsConfig(r, u)), mail.WithoutRset(), mail.WithoutNoop()}
	if u.Scheme != "smtp" {
		options = append(options, mail.WithTLSPolicy(mail.NoTLS))
	}
	if r.User != "" { // Check allows a login over TLS only. With a custom dialer, go-mail's auto-detection mistakes smtps for plain text
		options = append(options, mail.WithUsername(r.User), mail.WithPassword(r.Secret),
			mail.WithOpportunisticSMTPAuth(mail.SMTPAuthPlain, mail.SMTPAuthLogin))
	}
	c, err := mail.NewClient(u.Hostname(), options...)
	if err != nil {
		return err
	}
	if err := c.DialAndSendWithContext(ctx, msg); err != nil && !msg.IsDelivered() {
		return explainMail(err)
	}
	return nil
}

// newMail derives the Message-ID from the alert, whichever gateway sends it, and makes the resolution a reply (RFC 5322 section
// 3.6.4).
func newMail(r api.NewReceiver, m Message) (*mail.Msg, error) {
	msg := mail.NewMsg(mail.WithNoDefaultUserAgent())
	msg.Subject(m.title(160))
	msg.SetBodyString(mail.TypeTextPlain, m.body(32<<10)+"\n")
	msg.SetDateWithValue(m.Time)
	msg.SetGenHeader("Auto-Submitted", "auto-generated") // RFC 3834: no out-of-office replies
	msg.SetGenHeader("X-Gatemesh-Alert", m.ID+" "+m.Status)
	id := fmt.Sprintf("%s.%s@%s.gatemesh.invalid", m.ID, r.Name, m.Cluster)
	if m.Status == Solved {
		msg.SetGenHeader(mail.HeaderInReplyTo, "<"+id+">")
		msg.SetGenHeader(mail.HeaderReferences, "<"+id+">")
		id = "solved." + m.Alerts[0].ID + "." + id
	}
	msg.SetMessageIDWithValue(id)
	return msg, cmp.Or(msg.From(r.From), msg.To(r.To...))
}

func explainMail(err error) error {
	code := 0
	if e, ok := errors.AsType[*textproto.Error](err); ok {
		code = e.Code
	} else if e, ok := errors.AsType[*mail.SendError](err); ok {
		code = e.ErrorCode()
	}
	switch text := err.Error(); {
	case code == 530: // RFC 4954 section 6
		return api.Hintf("add the receiver with smtp://, --user and --secret", "the server requires a login or TLS: %w", err)
	case strings.Contains(text, "SMTP AUTH"):
		return api.Hintf("check --user and --secret", "the server refuses the login: %w", err)
	case strings.Contains(text, "does not support STARTTLS"):
		return api.Hintf("use smtps://, or smtp+plain:// inside a network that you trust", "the server offers no STARTTLS")
	case code != 0:
		return api.Hintf("check --from and --to, and whether the server relays for the gateways", "the server refuses the mail: %w", err)
	}
	return err
}
