package wgconf

import (
	"slices"
	"strings"
	"testing"
)

const sample = "[Peer] # anna\r\n \t\r\n# note\n\tAllowed IPs = 10.0.0.1, ::1 #x\nKey=AA=="

func TestLines(t *testing.T) {
	want := []Line{
		{1, "[Peer]", "# anna", true}, {3, "", "# note", true}, {4, "Allowed IPs = 10.0.0.1, ::1", "#x", false}, {5, "Key=AA==", "", false},
	}
	if got := slices.Collect(Lines(sample)); !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestSettings(t *testing.T) {
	for text, want := range map[string][4]string{
		"[ Peer ]":                         {"[ peer ]", "", "[peer]", ""},
		"PostUp = a; b c # d":              {"postup", "a; b c", "postup=", "a;bc"},
		"Public\u212aey=AA==":              {"public\u212aey", "AA==", "public\u212aey=", "AA=="}, // the Kelvin sign is no K
		"MTU\u00a0= 1":                     {"mtu\u00a0", "1", "mtu\u00a0=", "1"},
		Normalize("\ufeffMTU\u00a0= 1280"): {"mtu", "1280", "mtu=", "1280"},
	} {
		var got [4]string
		got[0], got[1] = Split(text).Setting()
		got[2], got[3] = Split(text).CompactSetting()
		if got != want {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}

// FuzzLines checks that no comment reaches a value, that line numbers are true, and that both ways to split a setting agree.
func FuzzLines(f *testing.F) {
	f.Add(sample)
	f.Add("=#=\n\v\xff,\u00a0 = , \x00")
	f.Fuzz(func(t *testing.T, text string) {
		raw := strings.Split(text, "\n")
		compact := strings.NewReplacer(" ", "", "\t", "", "\v", "", "\f", "", "\r", "").Replace
		for l := range Lines(text) {
			again := Split(l.Code + l.Comment)
			if again.Code != l.Code || again.Comment != l.Comment || Split(raw[l.Number-1]) != again || strings.ContainsAny(l.Code, "#\n") {
				t.Fatalf("line %q gives %+v", raw[l.Number-1], l)
			}
			key, value := l.Setting()
			compactKey, compactValue := l.CompactSetting()
			if compact(key) != strings.TrimSuffix(compactKey, "=") || compact(value) != compactValue {
				t.Fatalf("%q gives %q, %q and %q, %q", l.Code, key, value, compactKey, compactValue)
			}
			if items := List(value); slices.Contains(items, "") || strings.Join(items, "") != strings.ReplaceAll(compactValue, ",", "") {
				t.Fatalf("%q gives the list %q", value, items)
			}
		}
	})
}
