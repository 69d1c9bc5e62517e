package notify

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"mime"
	"net"
	"net/http"
	"net/textproto"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/wneessen/go-mail"

	"gatemesh/internal/fault"
	"gatemesh/internal/printable"
	"gatemesh/node/api"
	"gatemesh/node/internal/outbound"
)

// maxMailReplies limits the bytes that are read from a mail server for one message, the TLS handshake included.
const maxMailReplies = 64 << 10

func (s Sender) mail(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) error {
	msg, err := newMail(r, m)
	if err != nil {
		return err
	}
	dial := func(context.Context, string, string) (net.Conn, error) { // go-mail's context ends after the greeting
		c, err := s.dial(ctx, "tcp", u.Host)
		if err != nil {
			return nil, err
		}
		c = outbound.LimitConn(c, maxMailReplies)
		if u.Scheme == "smtps" {
			c = tls.Client(c, tlsConfig(r, u))
		}
		return c, nil
	}
	options := []mail.Option{
		mail.WithDialContextFunc(dial), mail.WithTLSConfig(tlsConfig(r, u)), mail.WithoutRset(), mail.WithoutNoop(),
	}
	if u.Scheme != "smtp" {
		options = append(options, mail.WithTLSPolicy(mail.NoTLS))
	}
	// go-mail's auto-detection mistakes our smtps for plain text, so name the methods; Check ensures TLS
	if r.User != "" {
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

// newMail builds the e-mail for m. The Message-ID is derived from the alert, so it is the same whichever gateway sends
// the e-mail. A resolution is sent as a reply to the firing e-mail (RFC 5322 section 3.6.4).
func newMail(r api.NewReceiver, m Message) (*mail.Msg, error) {
	msg := mail.NewMsg(mail.WithNoDefaultUserAgent())
	msg.Subject(m.title(160))
	msg.SetBodyString(mail.TypeTextPlain, m.body(32<<10)+"\n")
	msg.SetDateWithValue(m.Time)
	msg.SetGenHeader("Auto-Submitted", "auto-generated") // RFC 3834: no out-of-office replies
	msg.SetGenHeader("X-Gatemesh-Alert", m.ID+" "+m.Status)
	id := fmt.Sprintf("%s.%s@%s.gatemesh.invalid", m.ID, r.Name, m.Cluster)
	if m.Status == Resolved {
		msg.SetGenHeader(mail.HeaderInReplyTo, "<"+id+">")
		msg.SetGenHeader(mail.HeaderReferences, "<"+id+">")
		id = "resolved." + m.Alerts[0].ID + "." + id
	}
	msg.SetMessageIDWithValue(id)
	if err := msg.From(r.From); err != nil {
		return msg, err
	}
	return msg, msg.To(r.To...)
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
		return fault.Hintf("add the receiver with smtp://, --user and --secret",
			"the server requires a login or TLS: %w", err)
	case strings.Contains(text, "SMTP AUTH"):
		return fault.Hintf("check --user and --secret", "the server refuses the login: %w", err)
	case strings.Contains(text, "does not support STARTTLS"):
		return fault.Hintf("use smtps://, or smtp+plain:// inside a network that you trust",
			"the server offers no STARTTLS")
	case code != 0:
		return fault.Hintf("check --from and --to, and whether the server relays for the gateways",
			"the server refuses the mail: %w", err)
	}
	return err
}

// maxSyslog is the size that every receiver should accept, in bytes (RFC 5424 section 6.1).
const maxSyslog = 2048

// A syslog sender waits for a refusal for refusalWait plus a few round trips, and at most for maxRefusalWait.
const refusalWait, maxRefusalWait = 300 * time.Millisecond, 3 * time.Second

// SendSyslog sends RFC 5424 messages to a syslog receiver, over one connection. nil means only that the receiver has
// not refused them. After an error, some of the messages may have arrived.
func (s Sender) SendSyslog(ctx context.Context, r api.NewReceiver, lines []string) error {
	u, err := parseURL(r)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	if err := s.syslog(ctx, r, u, lines...); err != nil {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return explain(err, r, u)
	}
	return nil
}

func (s Sender) syslog(ctx context.Context, r api.NewReceiver, u *url.URL, lines ...string) error {
	network := "tcp"
	if u.Scheme == "udp" {
		network = "udp"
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
	for _, line := range lines {
		switch {
		case network == "udp":
		case r.Framing == api.FramingNewline:
			line += "\n" // RFC 6587 section 3.4.2
		default:
			line = fmt.Sprintf("%d %s", len(line), line) // RFC 5425 section 4.3, RFC 6587 section 3.4.1
		}
		if _, err := c.Write([]byte(line)); err != nil {
			return err
		}
	}
	return awaitRefusal(c, u.Scheme, wait)
}

// awaitRefusal returns nil if the server neither answers nor closes the connection within the given time. The wait is
// needed because syslog has no acknowledgement, and a write succeeds before a refusal arrives. For example, TLS 1.3
// rejects a client certificate after the client's handshake has ended (RFC 8446 section 4.4.2.4), and a closed UDP port
// answers by ICMP.
func awaitRefusal(c net.Conn, scheme string, wait time.Duration) error {
	if err := c.SetReadDeadline(time.Now().Add(wait)); err != nil {
		return err
	}
	_, err := c.Read(make([]byte, 1))
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil
	case scheme == "tcp":
		return fault.Errorf(fault.Unavailable, "if the port expects TLS, use tls://; otherwise try the other --framing",
			"the server replied or closed the connection, so it did not accept the message")
	case err == nil:
		return fault.Errorf(fault.Unavailable, "check the port",
			"the server sent a reply, so it is not a syslog server")
	case scheme == "tls":
		return fault.Errorf(fault.Unavailable, "use --cert and --key to give a client certificate that the server trusts; otherwise try the other --framing",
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
		daemon|level, m.Time.UTC().Format("2006-01-02T15:04:05.000Z"), m.Sender, m.Status, m.ID, m.Status,
		m.Alerts[0].Rule, m.Cluster,
		printable.Line(strings.Join(append(texts, m.Alerts[0].Details...), "; "), maxSyslog))
	return strings.ToValidUTF8(line[:min(len(line), maxSyslog)], "")
}

// Refresh is how often a firing alert must be resent to an Alertmanager. An alert that is not resent expires after five
// of these intervals.
const Refresh = time.Minute

func (s Sender) post(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) error {
	if m.Open > 0 && (r.Kind == api.ToPagerDuty || r.Kind == api.ToOpsgenie) {
		return nil // keep the incident open until all of its alerts are resolved
	}
	req, err := newRequest(ctx, r, u, m)
	if err != nil {
		return err
	}
	client := http.Client{
		Transport: &http.Transport{
			DialContext: func(_ context.Context, network, address string) (net.Conn, error) {
				return s.dial(ctx, network, address)
			},
			Proxy:                  s.Outbound.Proxy,
			TLSClientConfig:        tlsConfig(r, &url.URL{}), // the transport sets the name
			DisableKeepAlives:      true,
			MaxResponseHeaderBytes: 64 << 10,
		},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	_ = resp.Body.Close() // the body is not read, since it may repeat the request's secrets
	hint := "see the log or the status page of that service"
	switch resp.StatusCode / 100 {
	case 2:
		return nil
	case 3:
		hint = "redirects are not followed; add the receiver with the redirect's target URL"
	case 4:
		hint = "check the receiver's kind, URL and secret"
	}
	return fault.Hintf(hint, "the server answers %d %s", resp.StatusCode, http.StatusText(resp.StatusCode))
}

type object = map[string]any

func newRequest(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) (*http.Request, error) {
	header := http.Header{"Content-Type": {"application/json"}, "User-Agent": {"gatemesh"}}
	scheme := "Bearer "
	var payload any
	var body []byte
	switch r.Kind {
	case api.ToSlack: // escape the text; otherwise "<!channel>" would notify everybody
		payload = object{
			"text": strings.NewReplacer("&", "&amp;", "<", "&lt;", ">",
				"&gt;").Replace(m.title(200) + "\n" + m.body(3000)),
		}
	case api.ToDiscord:
		payload = object{"content": m.title(200) + "\n" + m.body(1790), "allowed_mentions": object{"parse": []string{}}}
	case api.ToTeams:
		payload = teams(m)
	case api.ToNtfy:
		header.Set("Content-Type", "text/plain; charset=utf-8")
		header.Set("Title", mime.BEncoding.Encode("UTF-8", m.title(200)))
		header.Set("Priority",
			map[string]string{api.SeverityCritical: "5", api.SeverityWarning: "4", "info": "2"}[m.severity()])
		body = []byte(m.body(2000))
	case api.ToPagerDuty:
		payload = pagerDuty(m, r.Secret)
		r.Secret = ""
	case api.ToOpsgenie:
		scheme = "GenieKey "
		u, payload = opsgenie(u, m)
	case api.ToAlertmanager:
		u = below(u, "api/v2/alerts")
		payload = alertmanager(m)
	default:
		payload = struct {
			Message
			Severity string `json:"severity"`
			Title    string `json:"title"`
			Text     string `json:"text"`
		}{m, m.severity(), m.title(200), m.body(32 << 10)}
	}
	var err error
	if payload != nil {
		if body, err = json.Marshal(payload); err != nil {
			return nil, err
		}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, u.String(), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header = header
	if r.User != "" {
		req.SetBasicAuth(r.User, r.Secret)
	} else if r.Secret != "" {
		header.Set("Authorization", scheme+r.Secret)
	}
	return req, nil
}

// below appends path to u, unless u already ends with it.
func below(u *url.URL, path string) *url.URL {
	if strings.HasSuffix(u.Path, "/"+path) {
		return u
	}
	return u.JoinPath(path)
}

// teams returns an Adaptive Card, the only format that Teams Workflows webhooks accept.
func teams(m Message) object {
	blocks := []object{{"type": "TextBlock", "text": m.title(200), "weight": "Bolder", "wrap": true}}
	for line := range strings.Lines(m.body(3000)) {
		line = strings.TrimSpace(line)
		if line != "" {
			blocks = append(blocks, object{"type": "TextBlock", "text": line, "wrap": true})
		}
	}
	card := object{
		"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2",
		"body": blocks,
	}
	return object{
		"type":        "message",
		"attachments": []object{{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}},
	}
}

// pagerDuty follows the Events API v2.
func pagerDuty(m Message, key string) object {
	event := object{"routing_key": key, "dedup_key": m.ID, "event_action": "resolve"}
	a := m.Alerts[0]
	if m.Status == Firing {
		event["event_action"] = "trigger"
		event["payload"] = object{
			"summary": m.title(250), "source": "gatemesh " + m.Cluster, "severity": a.Severity, "timestamp": a.Since,
			"group": a.Category, "class": a.Rule, "custom_details": object{"text": m.body(32 << 10)},
		}
	}
	return event
}

// opsgenie follows the Alert API v2.
func opsgenie(u *url.URL, m Message) (*url.URL, object) {
	u = below(u, "v2/alerts")
	source := "gatemesh " + m.Cluster
	if m.Status == Resolved {
		u = u.JoinPath(m.ID, "close")
		u.RawQuery = "identifierType=alias"
		return u, object{"source": source}
	}
	return u, object{
		"alias": m.ID, "message": m.title(130), "description": m.body(15000), "source": source,
		"tags":     []string{m.Alerts[0].Category},
		"priority": map[string]string{api.SeverityCritical: "P1", api.SeverityWarning: "P3"}[m.severity()],
	}
}

// alertmanager follows the Alertmanager API v2. Labels identify an alert there, so they hold only values that never
// change.
func alertmanager(m Message) (all []object) {
	for _, a := range m.Alerts {
		labels := object{
			"alertname": a.Rule, "alert_id": a.ID, "cluster": m.Cluster, "category": a.Category, "severity": a.Severity,
		}
		if a.Gateway != "" {
			labels["gateway"] = a.Gateway
		}
		end := m.Time.Add(5 * Refresh)
		if m.Status == Resolved {
			end = *a.Resolved
		}
		all = append(all, object{
			"labels": labels, "startsAt": a.Since, "endsAt": end,
			"annotations": object{"summary": Summary(a), "description": strings.Join(a.Details, "\n"), "hint": a.Hint},
		})
	}
	return all
}
