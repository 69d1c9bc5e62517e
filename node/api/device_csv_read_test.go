package api

import (
	"encoding/csv"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// csvNow is an evening west of UTC, where it is already the next day.
var csvNow = time.Date(2027, 6, 1, 22, 0, 0, 0, time.FixedZone("", -5*3600))

func TestReadDeviceCSVNamesWhatItIgnores(t *testing.T) {
	for text, want := range map[string]string{
		"name,tags,,\na,x,,\n":                          "f:2",
		"\r\n;\r\nname;tags\r\n  \r\na;x":               "f:5",
		"sep=|\nname|tags\na|x":                         "f:3",
		"name,tags\ra,x\r":                              "f:2",
		"name, tags\na, \"x\"":                          "f:2",
		"name,tags,gateway,last seen\na,x,gw1,today":    "f:2",
		"name,tags,,\na,x":                              "f:2",
		"The 27\" tills, all\nname;tags\na;x":           "f:3 the text above line 2",
		"Name,Our tills\nname,tags\na,x":                "f:3 the text above line 2",
		"b,x\nname,tags\na,x":                           "f:3 the text above line 2",
		",name,tags\n1,a,x":                             "f:2 column 1",
		"No,name,Site,tags,Date\n1,a,,x,":               `f:2 column "No" column "Site" column "Date"`,
		"name,tags,expires,Warranty expiry\na,x,,never": `f:2 column "Warranty expiry"`,
	} {
		got, err := ReadDeviceCSV(strings.NewReader(text), "f", csvNow)
		if err != nil || len(got) != 1 || got[0].Name != "a" || !slices.Equal(got[0].Tags, []string{"x"}) {
			t.Errorf("ReadDeviceCSV(%q) = %+v, %v; want the device a with the tag x", text, got, err)
		} else if got := strings.Join(append([]string{got[0].Where}, got[0].Ignored...), " "); got != want {
			t.Errorf("ReadDeviceCSV(%q) has the position and ignores %q, want %q", text, got, want)
		}
	}
}

func TestReadDeviceCSVExpiry(t *testing.T) {
	for cell, want := range map[string]string{
		"Never":                     "never",
		"2027-06-01":                "2027-06-01",
		"2030/3/4":                  "2030-03-04",
		"31.12.2030":                "2030-12-31",
		"12/31/2030":                "2030-12-31",
		"03/03/2030":                "2030-03-03",
		"4-Mar-2030":                "2030-03-04",
		"March 4, 2030":             "2030-03-04",
		"2030-03-04 18:00:00+01:00": "2030-03-04T18:00:00+01:00",
		"03/04/2030":                "f:2: the expiry 03/04/2030 can be read in two ways; write 2030-04-03 or 2030-03-04",
		"31.05.2027":                "f:2: the expiry 2027-05-31 is in the past; write a later date such as 2028-12-31",
		"2027-06-02T03:00:00Z":      "is in the past",
		"31.12.30":                  "a year of four digits; write a date such as 2028-12-31",
		"30.02.2030":                "not a valid date",
		"47848":                     "not a valid date",
		"2030-12-31 18:00":          "a time zone; write a date such as 2028-12-31, or a time such as 2028-12-31T18:00:00Z",
	} {
		devices, err := ReadDeviceCSV(strings.NewReader("name;expires\na;"+cell), "f", csvNow)
		if err == nil {
			if got := *devices[0].Expires; got != want {
				t.Errorf("the expiry %q is read as %q, want %q", cell, got, want)
			}
		} else if got := messageAndAdvice(t, err); !strings.Contains(got, want) || !strings.Contains(want, " ") {
			t.Errorf("the expiry %q is refused with %q, want %q", cell, got, want)
		}
	}
	const disabled = "name,expires,enabled\na,2020-01-01,false"
	if _, err := ReadDeviceCSV(strings.NewReader(disabled), "f", csvNow); err != nil {
		t.Errorf("ReadDeviceCSV(%q): %v", disabled, err)
	}
}

func messageAndAdvice(t *testing.T, err error) string {
	message := wantHint(t, err)
	return message + strings.TrimPrefix(err.(interface{ Advice() string }).Advice(), "no device was added")
}

func TestReadDeviceCSVBounds(t *testing.T) {
	for want, text := range map[string]string{
		"f:1: there are more than 16384 columns": "name" + strings.Repeat(",", 4_000_000),
		"more than 16384 columns":                "name\na" + strings.Repeat(",\"\n\"", maxCSVColumns),
		"f has more than 1048576 lines":          "name\n" + strings.Repeat(",\n", maxCSVRows+1),
		"f:2: the cell tags is longer":           "name,tags\na," + strings.Repeat("x ", maxCSVCell),
		"more than 1048576 tags":                 "name,tags\n" + strings.Repeat("a,"+strings.Repeat("x ", 1<<14)+"\n", 65),
		"f has more than 50000 devices":          "name\n" + strings.Repeat("a\n", MaxBatch+1),
	} {
		_, err := ReadDeviceCSV(strings.NewReader(text), "f", csvNow)
		if got := wantHint(t, err); !strings.Contains(got, want) {
			t.Errorf("ReadDeviceCSV(%.30q) returns the error %q, want %q", text, got, want)
		}
	}
}

// cleanTable draws the header and the rows of a file that needs no tolerance.
func cleanTable(t *rapid.T) [][]string {
	rows := [][]string{{"name", "tags", "note", "expires", "enabled", "public_key"}}
	for i := range rapid.IntRange(1, 4).Draw(t, "devices") {
		expires := ""
		if rapid.Bool().Draw(t, "expires") {
			expires = fmt.Sprintf("2030-%02d-%d", rapid.IntRange(1, 12).Draw(t, "month"), rapid.IntRange(13, 28).Draw(t, "day"))
		}
		rows = append(rows, []string{
			fmt.Sprint("d", i), rapid.SampledFrom([]string{"", "a", "a b", "name note"}).Draw(t, "tags"),
			rapid.StringOf(rapid.RuneFrom([]rune(`ab ,;"|ü梗`))).Draw(t, "note"), expires,
			rapid.SampledFrom([]string{"", "true", "FALSE"}).Draw(t, "enabled"),
			rapid.SampledFrom([]string{"", "a/key="}).Draw(t, "key"),
		})
	}
	return rows
}

func csvText(t *rapid.T, rows [][]string, separator rune) string {
	var text strings.Builder
	w := csv.NewWriter(&text)
	w.Comma = separator
	if err := w.WriteAll(rows); err != nil {
		t.Fatal(err)
	}
	return text.String()
}

// asSpreadsheet returns the file of a spreadsheet with the same devices as clean, and its own columns.
func asSpreadsheet(t *rapid.T, clean [][]string) (content string, own []string) {
	own = rapid.SliceOfDistinct(rapid.SampledFrom([]string{"Room", "Serial no.", "Bought; when", "Größe", "MAC address"}),
		rapid.ID).Draw(t, "own columns")
	empty := rapid.IntRange(0, 3).Draw(t, "empty columns")
	spell := rapid.SampledFrom([]func(string) string{
		strings.ToLower, strings.ToUpper, func(s string) string { return " " + strings.ReplaceAll(s, "_", " ") + "\u00a0" },
	}).Draw(t, "headings")
	layout := rapid.SampledFrom(dateLayouts).Draw(t, "dates")
	width := len(clean[0]) + len(own) + empty
	var order []int
	for i := range width {
		order = append(order, i)
	}
	order = rapid.Permutation(order).Draw(t, "order")

	var rows [][]string
	if title := rapid.SampledFrom([]string{"", "Our tills, 2030", "Name", `"Tills"; all`}).Draw(t, "title"); title != "" {
		rows = append(rows, append([]string{title}, make([]string, width-1)...))
	}
	for i, cleanRow := range clean {
		cells := slices.Concat(cleanRow, own, make([]string, empty))
		if date, err := time.Parse(time.DateOnly, cells[3]); err == nil {
			cells[3] = date.Format(layout)
		}
		for j := 0; i == 0 && j < len(cleanRow); j++ {
			cells[j] = spell(cells[j])
		}
		if rapid.Bool().Draw(t, "empty row") {
			rows = append(rows, make([]string, rapid.SampledFrom([]int{1, width}).Draw(t, "its cells")))
		}
		var row []string
		for _, j := range order {
			row = append(row, cells[j])
		}
		rows = append(rows, row)
	}

	separator := rapid.SampledFrom([]rune(",;\t")).Draw(t, "separator")
	text := csvText(t, rows, separator)
	if rapid.Bool().Draw(t, "sep=") {
		text = "sep=" + string(separator) + "\n" + text
	}
	text = strings.ReplaceAll(text, "\n", rapid.SampledFrom([]string{"\n", "\r\n", "\r"}).Draw(t, "line ending"))
	content, err := rapid.SampledFrom([]encoding.Encoding{
		unicode.UTF8, unicode.UTF8BOM,
		unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), unicode.UTF16(unicode.BigEndian, unicode.UseBOM),
	}).Draw(t, "encoding").NewEncoder().String(text)
	if err != nil {
		t.Fatal(err)
	}
	return content, own
}

func TestSpreadsheetGivesTheSameDevices(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		clean := cleanTable(t)
		want, err := ReadDeviceCSV(strings.NewReader(csvText(t, clean, ',')), "f", csvNow)
		if err != nil || len(want) != len(clean)-1 {
			t.Fatalf("ReadDeviceCSV(%q) = %+v, %v; want each row", clean, want, err)
		}
		content, own := asSpreadsheet(t, clean)
		got, err := ReadDeviceCSV(strings.NewReader(content), "f", csvNow)
		if err != nil || len(got) != len(want) {
			t.Fatalf("ReadDeviceCSV(%q) = %+v, %v; want %+v", content, got, err, want)
		}
		for _, heading := range own {
			if !slices.Contains(got[0].Ignored, fmt.Sprintf("column %q", heading)) {
				t.Errorf("ReadDeviceCSV(%q) ignores %q, want also %q", content, got[0].Ignored, heading)
			}
		}
		for i, d := range got {
			d.Where, d.Ignored = want[i].Where, nil
			if !reflect.DeepEqual(d, want[i]) {
				t.Errorf("ReadDeviceCSV(%q) has the device %+v, want %+v", content, d, want[i])
			}
		}
	})
}

func TestMistypedHeadingIsRefused(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		rows := cleanTable(t)
		heading := &rows[0][rapid.IntRange(0, len(rows[0])-1).Draw(t, "column")]
		h := *heading
		i := rapid.IntRange(0, len(h)-2).Draw(t, "position")
		letter := rapid.StringMatching(`[a-z]`).Draw(t, "letter")
		*heading = rapid.SampledFrom([]string{
			h[:i] + h[i+1:], h[:i] + letter + h[i:], h[:i] + letter + h[i+1:], h[:i] + h[i+1:i+2] + h[i:i+1] + h[i+2:],
		}).Draw(t, "typo")
		if *heading == h {
			return
		}
		text := csvText(t, rows, rapid.SampledFrom([]rune(",;\t")).Draw(t, "separator"))
		if got, err := ReadDeviceCSV(strings.NewReader(text), "f", csvNow); !strings.Contains(fmt.Sprint(err), "resembles") {
			t.Errorf("ReadDeviceCSV(%q) = %+v, %v; want a refusal of the heading", text, got, err)
		}
	})
}

// Whatever form a date has, it is read as itself or refused.
func TestDateIsNeverMisread(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		date := csvNow.AddDate(0, 0, rapid.IntRange(0, 20_000).Draw(t, "days"))
		layouts := append([]string{"02.01.2006", "01/02/2006", "02/01/06", "06-01-02", "1/2/06", "2-Jan-06"}, dateLayouts...)
		cell := date.Format(rapid.SampledFrom(layouts).Draw(t, "layout"))
		if got, past, err := readExpiry(cell, csvNow); err == nil && (got != date.Format(time.DateOnly) || past) {
			t.Errorf("readExpiry(%q) = %q, %v; want %s or an error", cell, got, past, date.Format(time.DateOnly))
		}
	})
}
