package notify

import (
	"bytes"
	"context"
	"encoding/json"
	"mime"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"gatemesh/node/api"
)

// Refresh is how often a firing alert must be resent to an Alertmanager. Without a refresh the alert expires after five times
// that.
const Refresh = time.Minute

func (s Sender) post(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) error {
	if m.Open > 0 && (r.Kind == api.ToPagerDuty || r.Kind == api.ToOpsgenie) {
		return nil // the incident ends with the last of its alerts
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
			Proxy: s.Outbound.Proxy, TLSClientConfig: tlsConfig(r, &url.URL{}), // the transport sets the name
			DisableKeepAlives: true, MaxResponseHeaderBytes: 64 << 10,
		},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	_ = resp.Body.Close() // unread: it may repeat the request's secrets
	hint := "see the log or the status page of that service"
	switch resp.StatusCode / 100 {
	case 2:
		return nil
	case 3:
		hint = "redirects are not followed; add the receiver with the URL to which this one leads"
	case 4:
		hint = "check the receiver's kind, URL and secret"
	}
	return api.Hintf(hint, "the server answers %d %s", resp.StatusCode, http.StatusText(resp.StatusCode))
}

type object = map[string]any

func newRequest(ctx context.Context, r api.NewReceiver, u *url.URL, m Message) (*http.Request, error) {
	header, scheme := http.Header{"Content-Type": {"application/json"}, "User-Agent": {"gatemesh"}}, "Bearer "
	var payload any
	var body []byte
	switch r.Kind {
	case api.ToSlack: // escape, or "<!channel>" would notify everybody
		payload = object{"text": strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;").Replace(m.title(200) + "\n" + m.body(3000))}
	case api.ToDiscord:
		payload = object{"content": m.title(200) + "\n" + m.body(1790), "allowed_mentions": object{"parse": []string{}}}
	case api.ToTeams:
		payload = teams(m)
	case api.ToNtfy:
		header.Set("Content-Type", "text/plain; charset=utf-8")
		header.Set("Title", mime.BEncoding.Encode("UTF-8", m.title(200)))
		header.Set("Priority", map[string]string{api.SeverityCritical: "5", api.SeverityWarning: "4", "info": "2"}[m.severity()])
		body = []byte(m.body(2000))
	case api.ToPagerDuty:
		payload, r.Secret = pagerDuty(m, r.Secret), ""
	case api.ToOpsgenie:
		scheme = "GenieKey "
		u, payload = opsgenie(u, m)
	case api.ToAlertmanager:
		u, payload = below(u, "api/v2/alerts"), alertmanager(m)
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
		if line = strings.TrimSpace(line); line != "" {
			blocks = append(blocks, object{"type": "TextBlock", "text": line, "wrap": true})
		}
	}
	card := object{"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.2", "body": blocks}
	return object{"type": "message", "attachments": []object{{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}}}
}

// pagerDuty follows the Events API v2.
func pagerDuty(m Message, key string) object {
	event := object{"routing_key": key, "dedup_key": m.ID, "event_action": "resolve"}
	if a := m.Alerts[0]; m.Status == Firing {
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
	u, source := below(u, "v2/alerts"), "gatemesh "+m.Cluster
	if m.Status == Solved {
		u = u.JoinPath(m.ID, "close")
		u.RawQuery = "identifierType=alias"
		return u, object{"source": source}
	}
	return u, object{
		"alias": m.ID, "message": m.title(130), "description": m.body(15000), "source": source, "tags": []string{m.Alerts[0].Category},
		"priority": map[string]string{api.SeverityCritical: "P1", api.SeverityWarning: "P3"}[m.severity()],
	}
}

// alertmanager follows the Alertmanager API v2. Labels identify an alert there, so they hold only values that never change.
func alertmanager(m Message) (all []object) {
	for _, a := range m.Alerts {
		labels := object{"alertname": a.Rule, "alert_id": a.ID, "cluster": m.Cluster, "category": a.Category, "severity": a.Severity}
		if a.Gateway != "" {
			labels["gateway"] = a.Gateway
		}
		end := m.Time.Add(5 * Refresh)
		if m.Status == Solved {
			end = *a.Solved
		}
		all = append(all, object{
			"labels": labels, "startsAt": a.Since, "endsAt": end,
			"annotations": object{"summary": Summary(a), "description": strings.Join(a.Details, "\n"), "hint": a.Hint},
		})
	}
	return all
}
