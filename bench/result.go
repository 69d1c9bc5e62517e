package bench

import (
	"cmp"
	"encoding/json"
	"fmt"
	"html"
	"math"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"gatemesh/internal/printable"
)

// Result is what a run has measured. Its JSON is described in docs/bench.md.
type Result struct {
	Kind    string    `json:"kind"`
	Title   string    `json:"title"`             // what was done
	Summary string    `json:"summary"`           // the outcome, in whole sentences
	Failure string    `json:"failure,omitempty"` // the error of the run
	Started time.Time `json:"started"`
	Seconds float64   `json:"seconds"` // duration of the measurement, without setup and cleanup
	Devices int       `json:"devices"`
	Own     bool      `json:"own_cluster"` // the gateways were started for the run, on the generator's machine
	Version string    `json:"version"`     // version of the gateway used for API calls

	Figures   Figures       `json:"figures"`
	Times     Distributions `json:"times"` // the first is the run's main measurement
	Timeline  Timeline      `json:"timeline"`
	Gateways  []Gateway     `json:"gateways"`
	Generator Generator     `json:"generator"`
	Events    []Event       `json:"events,omitempty"`
	Notes     []string      `json:"notes,omitempty"` // help in interpreting the figures, in whole sentences
}

// Figures are single numbers. In JSON they are an object.
type Figures []figure

type figure struct {
	key         string
	value       float64
	label, text string // human-readable; "" for a figure that appears only in JSON
}

func (r *Result) figure(key, label string, value float64, text string) {
	r.Figures = append(r.Figures, figure{key, value, label, text})
}

// MarshalJSON implements [json.Marshaler].
func (all Figures) MarshalJSON() ([]byte, error) {
	byKey := map[string]float64{}
	for _, f := range all {
		byKey[f.key] = math.Round(f.value*1e6) / 1e6
	}
	return json.Marshal(byKey)
}

// Distributions is encoded as a JSON object.
type Distributions []Distribution

// MarshalJSON implements [json.Marshaler].
func (all Distributions) MarshalJSON() ([]byte, error) {
	byKey := map[string]Distribution{}
	for _, d := range all {
		byKey[d.key] = d
	}
	return json.Marshal(byKey)
}

// Distribution summarises durations, in milliseconds. All values are 0 if Count is 0.
type Distribution struct {
	key       string
	Label     string  `json:"label"`
	Count     int     `json:"count"`
	Min       float64 `json:"min_ms"`
	Median    float64 `json:"median_ms"`
	P90       float64 `json:"p90_ms"`
	P99       float64 `json:"p99_ms"`
	Max       float64 `json:"max_ms"`
	Histogram []Bin   `json:"histogram"`
}

// Bin counts the durations d, in milliseconds, with From <= d < To.
type Bin struct {
	From  float64 `json:"from_ms"`
	To    float64 `json:"to_ms"`
	Count int     `json:"count"`
}

// Timeline is a rate over the time of the measurement.
type Timeline struct {
	Label     string    `json:"label"`
	Step      float64   `json:"step_s"`
	PerSecond []float64 `json:"per_second"`
}

// Gateway holds one gateway's figures for a run. A nil field is unknown or does not apply.
type Gateway struct {
	Name    string   `json:"name"`
	Before  *int     `json:"devices_before,omitempty"` // the run's devices before the outage
	Devices *int     `json:"devices,omitempty"`        // the run's devices at the end
	CPU     *float64 `json:"cpu_s,omitempty"`          // total CPU time during the measurement
}

// Generator holds the figures of the load generator, which is this process.
type Generator struct {
	System     string  `json:"system"`
	Cores      int     `json:"cores"`
	CPU        float64 `json:"cpu_s"`
	Lag        float64 `json:"lag_p99_ms"`           // 99th percentile of the generator's scheduling delay
	Unsent     float64 `json:"unsent_percent"`       // share of pings that were skipped because the generator lagged
	Bottleneck string  `json:"bottleneck,omitempty"` // why the generator limited the result; "" if it did not
}

// Event is something that happened during a run.
type Event struct {
	At   float64 `json:"at_s"` // seconds since the start of the measurement; 0 if earlier
	Text string  `json:"text"`
}

func milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// digits formats v with three significant digits, or as an integer if it has more digits before the point.
func digits(v float64) string {
	if v >= 999.5 || v <= 0 {
		return strconv.FormatFloat(v, 'f', 0, 64)
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(v, 'g', 3, 64), 64)
	return strconv.FormatFloat(rounded, 'f', -1, 64)
}

// ms formats milliseconds in a readable unit.
func ms(v float64) string {
	switch {
	case v < 999.5:
		return digits(v) + " ms"
	case v < 120e3:
		return digits(v/1e3) + " s"
	}
	return digits(v/60e3) + " min"
}

func span(d time.Duration) string { return ms(milliseconds(d)) }

func percent(v float64) string { return digits(v) + " %" }

func bitRate(perSecond float64) string {
	if perSecond >= 999.5e6 {
		return digits(perSecond/1e9) + " Gbit/s"
	}
	return digits(perSecond/1e6) + " Mbit/s"
}

func count(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}

// share formats a count such as "3 of 5 devices".
func share(n, all int, noun string) string { return fmt.Sprint(n, " of ", count(all, noun)) }

const (
	barWidth  = 40
	textWidth = 80
	noBreak   = "\u00a0"
)

// table holds rows of cells. The first row is the header, and may be nil.
type table [][]string

// place says where the run took place.
func (r *Result) place() string {
	if r.Own {
		return fmt.Sprintf("a temporary cluster of %s on this machine (%s, %s)",
			count(len(r.Gateways), "gateway"), r.Generator.System, count(r.Generator.Cores, "core"))
	}
	return fmt.Sprintf("a running cluster of %s, from a machine with %s",
		count(len(r.Gateways), "gateway"), count(r.Generator.Cores, "core"))
}

func (r *Result) figureTable() table {
	t := table{nil}
	for _, f := range r.Figures {
		if f.label != "" {
			t = append(t, []string{f.label, f.text})
		}
	}
	return t
}

func (r *Result) timeTable() table {
	t := table{{"", "count", "min", "median", "90 %", "99 %", "max"}}
	for _, d := range r.Times {
		if d.Count > 0 {
			t = append(t, []string{
				d.Label, fmt.Sprint(d.Count), ms(d.Min), ms(d.Median), ms(d.P90), ms(d.P99), ms(d.Max),
			})
		}
	}
	return t
}

// gatewayTable returns the table of gateways, without the columns that have no data.
func (r *Result) gatewayTable() table {
	cpu := func(seconds float64) string {
		return fmt.Sprintf("%.2f s, %.0f %% of a core", seconds, 100*seconds/max(r.Seconds, 1e-3))
	}
	t := table{{"gateway", "devices before", "devices", "CPU"}}
	for _, g := range r.Gateways {
		row := []string{g.Name, "-", "-", "-"}
		if g.Before != nil {
			row[1] = fmt.Sprint(*g.Before)
		}
		if g.Devices != nil {
			row[2] = fmt.Sprint(*g.Devices)
		}
		if g.CPU != nil {
			row[3] = cpu(*g.CPU)
		}
		t = append(t, row)
	}
	t = append(t, []string{"(generator)", "-", "-", cpu(r.Generator.CPU)})
	for _, column := range []int{2, 1} {
		if !slices.ContainsFunc(t[1:], func(row []string) bool { return row[column] != "-" }) {
			for i := range t {
				t[i] = slices.Delete(t[i], column, column+1)
			}
		}
	}
	return t
}

func (r *Result) eventTable() table {
	t := table{nil}
	for _, e := range r.Events {
		t = append(t, []string{fmt.Sprintf("at %.1f s", e.At), e.Text})
	}
	return t
}

func (b Bin) label() string {
	from, to := ms(b.From), ms(b.To)
	if number, unit, _ := strings.Cut(from, " "); strings.HasSuffix(to, " "+unit) {
		from = number
	}
	return from + " to " + to
}

func (d Distribution) tallest() int {
	return slices.MaxFunc(d.Histogram, func(a, b Bin) int { return cmp.Compare(a.Count, b.Count) }).Count
}

// Text returns the result for a terminal.
func (r *Result) Text() string {
	var b strings.Builder
	b.WriteString(wrap(r.Kind+": "+r.Title) + wrap("at "+r.place()) + "\n" + wrap(r.Summary))
	for _, t := range []table{r.figureTable(), r.timeTable(), r.gatewayTable(), r.eventTable()} {
		b.WriteString(t.text())
	}
	if d := r.Times[0]; d.Count > 0 {
		t := table{{d.Label}}
		for _, bin := range d.Histogram {
			bar := strings.Repeat("█", (barWidth*bin.Count+d.tallest()-1)/d.tallest())
			t = append(t, []string{bin.label(), strings.TrimSpace(fmt.Sprint(bar, " ", bin.Count))})
		}
		b.WriteString(t.text())
	}
	for _, note := range r.Notes {
		b.WriteString("\n" + wrap(note))
	}
	return b.String()
}

// text returns the table preceded by an empty line, or "" if it has no rows.
func (t table) text() string {
	if len(t) < 2 {
		return ""
	}
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	for i, row := range t {
		cells := make([]string, len(row))
		for j, cell := range row {
			cells[j] = printable.Text(cell)
			if i == 0 {
				cells[j] = strings.ToUpper(cells[j])
			}
		}
		if row != nil {
			fmt.Fprintln(w, strings.Join(cells, "\t"))
		}
	}
	_ = w.Flush() // writing to memory cannot fail
	return "\n" + b.String()
}

// glueUnits puts a no-break space between numbers and their units.
func glueUnits(s string) string {
	return strings.NewReplacer(" %", noBreak+"%", " ms", noBreak+"ms", " Mbit", noBreak+"Mbit").Replace(s)
}

// wrap breaks a paragraph into lines.
func wrap(paragraph string) (lines string) {
	line := ""
	for word := range strings.SplitSeq(glueUnits(printable.Text(paragraph)), " ") {
		if word = strings.ReplaceAll(word, noBreak, " "); line != "" && len(line)+len(word) >= textWidth {
			lines, line = lines+line+"\n", ""
		}
		line = strings.TrimPrefix(line+" "+word, " ")
	}
	return lines + line + "\n"
}

// pageHead uses the colours of the admin web page. Its Content-Security-Policy forbids scripts and external resources.
const pageHead = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
:root { color-scheme: light dark; --ground: #f7f7f5; --sheet: #fff; --line: #e7e7e2; --text: #1a1c1f; --soft: #61666c;
  --accent: #0b6e5f; --accent-weak: #e3f2ee; --warn: #8f5200; --warn-weak: #fcf2e0; --fail: #b3261e; --fail-weak: #fcecea }
@media (prefers-color-scheme: dark) {
  :root { --ground: #111315; --sheet: #191c1f; --line: #2a2e33; --text: #e9ebed; --soft: #9ea5ac;
    --accent: #4cc3ae; --accent-weak: #17302c; --warn: #f0b35a; --warn-weak: #30271a; --fail: #f59089; --fail-weak: #35201f }
}
* { box-sizing: border-box; margin: 0; print-color-adjust: exact }
body { background: var(--ground); color: var(--text); font: 14px/1.5 Inter, system-ui, sans-serif; font-variant-numeric: tabular-nums;
  max-width: 920px; margin: auto; padding: 32px 16px; display: grid; grid-template-columns: minmax(0, 1fr); gap: 16px }
h1 { font-size: 24px; line-height: 1.25; letter-spacing: -.02em; font-weight: 620; margin: 4px 0 8px }
h2 { font-size: 15px; font-weight: 600; margin-bottom: 8px }
h1, p, dd { overflow-wrap: anywhere }
h2::first-letter { text-transform: uppercase }
header p, footer, dt, th, .note { color: var(--soft); font-weight: 400 }
section, dl div { background: var(--sheet); border: 1px solid var(--line); border-radius: 10px; padding: 14px 16px; overflow-x: auto }
dl { display: grid; grid-template-columns: repeat(auto-fit, minmax(200px, 1fr)); gap: 12px }
dd { font-size: 18px; font-weight: 600 }
.warn, .fail { padding: 12px 16px; border-radius: 10px }
.warn { background: var(--warn-weak); color: var(--warn) }
.fail { background: var(--fail-weak); color: var(--fail) }
table { border-collapse: collapse; width: 100% }
th, td { text-align: left; padding: 5px 16px 5px 0; white-space: nowrap }
tr + tr td { border-top: 1px solid var(--line) }
.events td:last-child { white-space: normal; width: 100% }
.bars td { border: 0 !important; padding-block: 2px; text-align: right }
.bars td:last-child { width: 100%; padding-right: 0 }
.bars i { display: block; height: 14px; border-radius: 3px; background: var(--accent) }
svg { display: block; width: 100%; min-width: 560px; font-size: 12px }
svg text { fill: var(--soft) }
svg line { stroke: var(--line) }
svg .event { stroke: var(--warn); stroke-dasharray: 4 3 }
svg path { fill: var(--accent-weak); stroke: var(--accent); stroke-width: 1.5; stroke-linejoin: round }
</style>
`

// page writes HTML. It avoids html/template, which keeps the linker from dropping unused methods in the whole program.
type page struct{ strings.Builder }

// printf formats like fmt.Printf, and HTML-escapes all string arguments.
func (p *page) printf(format string, args ...any) {
	for i, a := range args {
		if s, ok := a.(string); ok {
			args[i] = glueUnits(html.EscapeString(printable.Text(s)))
		}
	}
	fmt.Fprintf(p, format, args...)
}

// HTML returns the result as a self-contained page.
func (r *Result) HTML() string {
	var p page
	p.WriteString(pageHead)
	p.printf(
		"<title>gatemesh bench %s</title>\n<header><p>gatemesh bench %[1]s</p><h1>%s</h1><p>%s, at %s.</p></header>\n",
		r.Kind, r.Summary, r.Title, r.place())
	if r.Failure != "" {
		p.printf("<p class=fail>This run failed: %s.</p>\n", r.Failure)
	}
	if r.Generator.Bottleneck != "" {
		p.printf("<p class=warn>%s</p>\n", r.Generator.Bottleneck)
	}
	p.printf("<dl>")
	for _, row := range r.figureTable()[1:] {
		p.printf("<div><dt>%s</dt><dd>%s</dd></div>", row[0], row[1])
	}
	p.printf("</dl>\n")
	p.histogram(r.Times[0])
	p.table("times", r.timeTable())
	p.timeline(r.Timeline, r.Events)
	p.table("events", r.eventTable())
	p.table("gateways", r.gatewayTable())
	for _, d := range r.Times[1:] {
		p.histogram(d)
	}
	for _, note := range r.Notes {
		if note != r.Generator.Bottleneck {
			p.printf("<p class=note>%s</p>\n", note)
		}
	}
	p.printf("<footer>Measured for %s from %s. Gateway version %s.</footer>\n</html>\n",
		ms(1000*r.Seconds), r.Started.Format("2006-01-02 15:04:05 MST"), r.Version)
	return p.String()
}

func (p *page) table(name string, t table) {
	if len(t) < 2 {
		return
	}
	p.printf("<section><h2>%s</h2><table class=%[1]s>\n", name)
	for i, row := range t {
		if row == nil {
			continue
		}
		p.printf("<tr>")
		for _, cell := range row {
			p.printf("<%s>%s</%[1]s>", []string{"th", "td"}[min(i, 1)], cell)
		}
		p.printf("</tr>\n")
	}
	p.printf("</table></section>\n")
}

func (p *page) histogram(d Distribution) {
	if d.Count == 0 {
		return
	}
	p.printf("<section><h2>%s</h2><table class=bars>\n", d.Label)
	for _, b := range d.Histogram {
		width := math.Ceil(400*float64(b.Count)/float64(d.tallest())) / 4 // round up, so that tiny counts stay visible
		p.printf("<tr><td>%s</td><td>%d</td><td><i style=\"width: %g%%\"></i></td></tr>\n", b.label(), b.Count, width)
	}
	p.printf("</table></section>\n")
}

// timeline draws a rate, with a dashed line at each event.
func (p *page) timeline(t Timeline, events []Event) {
	if len(t.PerSecond) < 2 {
		return
	}
	const left, right, top, bottom = 56.0, 836.0, 10.0, 190.0
	seconds, most := t.Step*float64(len(t.PerSecond)), max(1, slices.Max(t.PerSecond))
	rateStep := roundStep(most / 4)
	most = math.Ceil(most/rateStep) * rateStep
	x := func(at float64) float64 { return left + (right-left)*min(at/seconds, 1) }
	y := func(rate float64) float64 { return bottom - (bottom-top)*rate/most }
	p.printf("<section><h2>%s</h2><svg viewBox=\"0 0 860 215\" role=img aria-label=\"%[1]s\">\n", t.Label)
	for rate := 0.0; rate <= most; rate += rateStep {
		p.printf("<line x1=%g x2=%g y1=%.1f y2=%.1[3]f /><text x=%g y=%.1f text-anchor=end>%s</text>\n",
			left, right, y(rate), left-8, y(rate)+4, digits(rate))
	}
	for at, step := 0.0, roundStep(seconds/8); at <= seconds; at += step {
		p.printf("<text x=%.1f y=%g text-anchor=middle>%s s</text>\n", x(at), bottom+18, digits(at))
	}
	p.printf("<path d=\"M%g %g", left, bottom)
	for i, rate := range t.PerSecond {
		p.printf("V%.1fH%.1f", y(rate), x(float64(i+1)*t.Step))
	}
	p.printf("V%g\" />\n", bottom)
	for _, e := range events {
		p.printf("<line class=event x1=%.1f x2=%.1[1]f y1=%g y2=%g><title>%s</title></line>\n",
			x(e.At), top, bottom, e.Text)
	}
	p.printf("</svg></section>\n")
}

// roundStep rounds v up to 1, 2 or 5 times a power of ten.
func roundStep(v float64) float64 {
	unit := math.Pow(10, math.Floor(math.Log10(v)))
	for _, factor := range []float64{1, 2, 5} {
		if factor*unit >= v {
			return factor * unit
		}
	}
	return 10 * unit
}
