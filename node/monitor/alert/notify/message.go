package notify

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/node/api"
)

// Statuses of a Message.
const (
	Firing = "firing"
	Solved = "solved"
)

// Message is a notification about alerts of one rule. A plain webhook receives it as JSON.
type Message struct {
	// ID is the ID of the first alert. A Solved message has the ID of its Firing message.
	ID      string             `json:"id"`
	Status  string             `json:"status"`
	Cluster string             `json:"cluster"`
	Sender  string             `json:"sender"` // name of the gateway
	Time    time.Time          `json:"time"`
	Alerts  []api.ClusterAlert `json:"alerts"`              // at least one
	Open    int                `json:"remaining,omitempty"` // for Solved: alerts of the Firing message that still fire
}

// severity returns the alerts' severity, or "info" if they are resolved.
func (m Message) severity() string {
	if m.Status == Solved {
		return "info"
	}
	return m.Alerts[0].Severity
}

// title is one line of at most limit characters.
func (m Message) title(limit int) string {
	label, text := m.severity(), Summary(m.Alerts[0])
	if m.Status == Solved {
		label = Solved
	}
	if n := len(m.Alerts); n > 1 {
		text = fmt.Sprintf("%d alerts: %s, …", n, text)
	}
	return Line(fmt.Sprintf("[gatemesh] %s: %s", strings.ToUpper(label), text), limit)
}

// Summary returns an alert's text, prefixed with its gateway's name unless the text already starts with it.
func Summary(a api.ClusterAlert) string {
	if a.Gateway == "" || strings.HasPrefix(a.Text, "gateway "+a.Gateway+" ") {
		return a.Text
	}
	return a.Gateway + ": " + a.Text
}

// body is plain text of at most limit characters.
func (m Message) body(limit int) string {
	var lines, notes []string
	note := func(text string) {
		if !slices.Contains(notes, text) {
			notes = append(notes, text)
		}
	}
	for _, a := range m.Alerts {
		when := "since " + a.Since.UTC().Format(time.DateTime) + " UTC"
		if m.Status == Solved {
			lines = append(lines, fmt.Sprintf("Solved after %v: %s (%s)", a.Solved.Sub(a.Since).Round(time.Second), Summary(a), when))
			continue
		}
		lines = append(lines, fmt.Sprintf("%s (%s)", Summary(a), when))
		for _, d := range a.Details {
			note("- " + d)
		}
	}
	for _, a := range m.Alerts {
		if a.Hint != "" && m.Status == Firing {
			note("What to do: " + a.Hint)
		}
	}
	if m.Open > 0 {
		note(fmt.Sprintf("Not solved yet: %d; see `gatemesh alert list`", m.Open))
	}
	end := fmt.Sprintf("\n\nAlert %s, rule %s, cluster %s, sent by %s", m.ID, m.Alerts[0].Rule, m.Cluster, m.Sender)
	return fmt.Sprintf("%.*s%s", limit-len(end), strings.Join(append(lines, notes...), "\n"), end)
}
