package api

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"gatemesh/internal/fault"
)

func TestReadDeviceCSV(t *testing.T) {
	want := []BatchDevice{
		{Where: "f:2", Name: "a", Addresses: []string{"10.0.0.7"}, Details: Details{Tags: []string{"x", "y"}, Note: new("Büro")}},
		{Where: "f:4", Name: "b", Addresses: []string{}, Disabled: true},
	}
	const text = "Name,tags,note,addresses,enabled\r\na,x y,Büro,10.0.0.7,\r\n,,,,\r\n b ,,,,FALSE\r\n"
	utf16 := []byte{0xff, 0xfe}
	for _, r := range strings.ReplaceAll(text, ",", "\t") {
		utf16 = append(utf16, byte(r), 0)
	}
	for name, text := range map[string]string{
		"commas":                           text,
		"semicolons and a byte order mark": "\ufeff" + strings.ReplaceAll(text, ",", ";"),
		"tabs in UTF-16":                   string(utf16),
	} {
		t.Run(name, func(t *testing.T) {
			got, err := ReadDeviceCSV(strings.NewReader(text), "f", csvNow)
			if err != nil {
				t.Fatalf("ReadDeviceCSV(%q): %v", text, err)
			}
			if !reflect.DeepEqual(got, want) {
				t.Errorf("ReadDeviceCSV(%q) = %+v, want %+v", text, got, want)
			}
		})
	}
}

// wantHint fails unless err is an error of ReadDeviceCSV with a hint, and returns the error's message.
func wantHint(t *testing.T, err error) (message string) {
	t.Helper()
	e, ok := errors.AsType[*fault.Error](err)
	if !ok {
		t.Fatalf("ReadDeviceCSV returns the error %#v, want a *fault.Error", err)
	}
	if e.Hint == "" {
		t.Errorf("ReadDeviceCSV returns the error %q without a hint", err)
	}
	return e.Message
}

func TestReadDeviceCSVRefuses(t *testing.T) {
	for text, want := range map[string]string{
		"":                             "f has no devices",
		"PrivateKey = secret\n":        "f:1: the column name is missing",
		"name,name\n":                  "f:1: there are two columns name",
		"note\nx\n":                    "f:1: the column name is missing",
		"name,note\na,\"1\n2\"\nb,c,d": "f:4: the header has 2 cells, and this line 3",
		"name,note,expires\na,b":       "f:2: the header has 3 cells, and this line 2",
		"name,note\n,b":                "f:2: the column name is empty",
		"name,Expiry date\na,":         `f:1: the heading "Expiry date" resembles expires`,
		"name,disabled\na,yes":         `f:1: the heading "disabled" resembles enabled`,
		"name,note\na,\xfc":            "f: line 2 has a character in an unknown encoding; save the file as UTF-8",
		"name,enabled\na,\nb,maybe":    "f:3: the column enabled has an invalid value",
		"name,networks\na,10.20":       "f:2: the column networks has an invalid value",
	} {
		devices, err := ReadDeviceCSV(strings.NewReader(text), "f", csvNow)
		if devices != nil {
			t.Errorf("ReadDeviceCSV(%q) = %+v, want no devices", text, devices)
		}
		if got := wantHint(t, err); got != want {
			t.Errorf("ReadDeviceCSV(%q) returns the error %q, want %q", text, got, want)
		}
	}
}

func FuzzReadDeviceCSV(f *testing.F) {
	f.Add("name,tags,note\na,\"x,y\",'=1\n")
	f.Add("\xff\xfen\x00a\x00m\x00e\x00\n\x00a\x00")
	f.Add("name;networks;enabled;owner_id\nb;10.77.5.0/24=192.168.1.0/24;no;1\n\"")
	f.Fuzz(func(t *testing.T, text string) {
		devices, err := ReadDeviceCSV(strings.NewReader(text), "f", csvNow)
		if (err == nil) != (len(devices) > 0) {
			t.Fatalf("ReadDeviceCSV returns %d devices and the error %v, want either devices or an error", len(devices), err)
		}
		if err == nil {
			return
		}
		if message := wantHint(t, err); strings.Contains(message, "\n") {
			t.Errorf("ReadDeviceCSV returns the error %q, want one line", message)
		}
	})
}

// FuzzWriteDeviceCSV checks that no note becomes a formula, and that reading reverses the escaping.
func FuzzWriteDeviceCSV(f *testing.F) {
	for _, note := range []string{
		"plain", `=HYPERLINK("http://x")`, "+1", "-1", "@SUM(A1)", " =1", "\t=1", `"=1`, "a;=1", "a,b;;+1", "a\n\n=1", "＝1", "'=1", "'", ";';=",
	} {
		f.Add(note)
	}
	f.Fuzz(func(t *testing.T, note string) {
		expires := time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)
		d := Device{Name: "a", ID: "+key=", Addresses: []string{"10.0.0.7", "fd00::7"}, Expires: &expires}
		d.Details = Details{Note: &note, Tags: []string{"x", "y"}, Owner: &Owner{ID: "0123", Name: "=Anna B"}}
		var text strings.Builder
		if err := WriteDeviceCSV(&text, []Device{d}); err != nil {
			t.Fatal(err)
		}
		// Only a comma is always quoted, so a spreadsheet that expects another separator may split inside a cell.
		cells := strings.FieldsFunc(text.String(), func(r rune) bool {
			return strings.ContainsRune(";\t\r\n", r) || (r == ',' && !strings.Contains(note, ","))
		})
		for _, cell := range cells {
			if strings.IndexAny(strings.TrimLeft(cell, ` "`), "=+-@＝＋－＠") == 0 {
				t.Errorf("a spreadsheet would evaluate %q", cell)
			}
		}
		if note == "" || note != strings.TrimSpace(note) || !utf8.ValidString(note) || strings.ContainsAny(note, "\r\x00") {
			return
		}
		d.Details.Expires = new("2030-01-02T03:04:05Z")
		want := BatchDevice{Where: "f:2", Name: "a", PublicKey: d.ID, Addresses: d.Addresses, Details: d.Details, Disabled: true}
		got, err := ReadDeviceCSV(strings.NewReader(text.String()), "f", csvNow)
		if err != nil {
			t.Fatalf("ReadDeviceCSV(%q): %v", &text, err)
		}
		if !slices.ContainsFunc(got, func(d BatchDevice) bool { return reflect.DeepEqual(d, want) }) {
			t.Errorf("ReadDeviceCSV(%q) = %+v, want %+v", &text, got, want)
		}
	})
}
