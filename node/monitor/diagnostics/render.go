package diagnostics

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
)

const timeFormat = "2006-01-02T15:04:05.000Z"

// Text is the content of a [Part] in plain text.
type Text string

// Metrics is the content of a [Part] in the text format of Prometheus.
type Metrics string

// stacks is a goroutine dump. It contains only names from the program's source.
type stacks string

// render returns the content of a Part as a file.
func (s *scrubber) render(content any) (string, error) {
	var b strings.Builder
	switch c := content.(type) {
	case stacks:
		return string(c), nil
	case excerpt:
		s.writeLog(&b, c)
	case Text:
		for l := range strings.Lines(string(c)) {
			b.WriteString(s.text(strings.TrimSuffix(l, "\n")) + "\n")
		}
	case Metrics:
		return s.values(metricLabel, string(c)), nil
	default:
		e := json.NewEncoder(&b)
		e.SetIndent("", "  ")
		if err := e.Encode(c); err != nil {
			return "", fmt.Errorf("encode: %w", err)
		}
		return s.values(jsonString, b.String()), nil
	}
	return b.String(), nil
}

// The groups of both patterns are the text before a string, the key within that text, and the string.
var (
	jsonString  = regexp.MustCompile(`(?m)^( *(?:"([\w-]+)": )?)("(?:[^"\\]|\\.)*")`)
	metricLabel = regexp.MustCompile(`([{,](\w+)=)("(?:[^"\\]|\\.)*")`)
)

// personal lists the JSON fields and metric labels whose whole value is a name or free text.
var personal = strings.Fields("device owner user by note comment")

// values scrubs the string values of a document. Keys and numbers come from the program and are kept.
func (s *scrubber) values(pattern *regexp.Regexp, document string) string {
	return pattern.ReplaceAllStringFunc(document, func(match string) string {
		m, scrub := pattern.FindStringSubmatch(match), s.text
		if slices.Contains(personal, m[2]) {
			scrub = s.name
		}
		var value string
		if json.Unmarshal([]byte(m[3]), &value) != nil {
			value = m[3] // keep the quotes, so that the scrubber hides it
		}
		return m[1] + strconv.Quote(scrub(value))
	})
}

// Log keys whose values are shown. Under other keys, only numbers, times and booleans are shown.
var (
	logTexts = strings.Fields(`
		action addr address addresses admin at authority cluster component dataplane dir domain endpoint err error fingerprint for
		from hint id interface issuer join key keys kind kinds member members mesh message method network networks node parts peer
		peers pool problem public reason relay resolver role route routes said saved site state successor take to token udp url
		verdict version why field despite alert rule probe health`)
	logNames = strings.Fields("by device devices first gateway label name receiver")
)

func (s *scrubber) writeLog(b *strings.Builder, e excerpt) {
	if e.dropped > 0 {
		fmt.Fprintf(b, "# %d lines were dropped for lack of room: the oldest of the most frequent messages\n", e.dropped)
	}
	for _, l := range e.lines {
		fmt.Fprintf(b, "%s %s %s", l.time.UTC().Format(timeFormat), l.level, s.withoutSecrets(l.message))
		for _, a := range l.attrs {
			value := s.logValue(a)
			if value == "" || strings.ContainsAny(value, " \t\r\n\"=") {
				value = strconv.Quote(value)
			}
			fmt.Fprintf(b, " %s=%s", a.key, value)
		}
		if l.dropped > 0 {
			fmt.Fprintf(b, " dropped_before=%d", l.dropped)
		}
		b.WriteByte('\n')
	}
}

func (s *scrubber) logValue(a attr) string {
	switch {
	case a.plain:
		return a.value
	case slices.Contains(logTexts, a.key):
		return s.text(a.value)
	case slices.Contains(logNames, a.key), a.key == "user" && s.names[strings.ToLower(a.value)]: // an unknown user name may be a mistyped password
		return s.name(a.value)
	}
	return s.pseudonym("hidden", a.value)
}

// learnDevices adds the device names in a log to the known names, since those devices may have been removed.
func (s *scrubber) learnDevices(e excerpt) {
	for _, l := range e.lines {
		for _, a := range l.attrs {
			if a.key == "device" {
				s.learn(a.value)
			}
		}
	}
}

var (
	stackCount = regexp.MustCompile(`^(\d+) @`)
	stackFrame = regexp.MustCompile(`^#\s+0x\w+\s+(\S+)\+0x\w+\s+.*/([^/]+:\d+)\n`)
)

// Goroutines is a Part.Read that returns this process's stacks: functions and lines, without arguments, labels or build
// directories.
func Goroutines(context.Context) (any, error) {
	var profile, out bytes.Buffer
	if err := pprof.Lookup("goroutine").WriteTo(&profile, 1); err != nil {
		return nil, err
	}
	for l := range strings.Lines(profile.String()) {
		if m := stackCount.FindStringSubmatch(l); m != nil {
			fmt.Fprintf(&out, "%s times:\n", m[1])
		} else if m := stackFrame.FindStringSubmatch(l); m != nil {
			fmt.Fprintf(&out, "\t%s %s\n", m[1], m[2])
		}
	}
	return stacks(out.String()), nil
}
