package bench

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
)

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
		return fmt.Sprintf("%s of its own on this machine (%s, %s)", count(len(r.Gateways), "gateway"), r.Generator.System, count(r.Generator.Cores, "core"))
	}
	return fmt.Sprintf("a running cluster of %s, from a machine with %s", count(len(r.Gateways), "gateway"), count(r.Generator.Cores, "core"))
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
			t = append(t, []string{d.Label, fmt.Sprint(d.Count), ms(d.Min), ms(d.Median), ms(d.P90), ms(d.P99), ms(d.Max)})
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
			if cells[j] = printable(cell); i == 0 {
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
	for word := range strings.SplitSeq(glueUnits(printable(paragraph)), " ") {
		if word = strings.ReplaceAll(word, noBreak, " "); line != "" && len(line)+len(word) >= textWidth {
			lines, line = lines+line+"\n", ""
		}
		line = strings.TrimPrefix(line+" "+word, " ")
	}
	return lines + line + "\n"
}
