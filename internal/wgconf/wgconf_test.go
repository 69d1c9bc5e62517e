package wgconf

import (
	"slices"
	"strings"
	"testing"
)

const sample = "[Peer] # anna\r\n \t\r\n# note\n\tAllowed IPs = 10.0.0.1, ::1 #x\nKey=AA=="

func TestLines(t *testing.T) {
	want := []Line{
		{Number: 1, Code: "[Peer]", Comment: "# anna", Spaced: true},
		{Number: 3, Comment: "# note", Spaced: true},
		{Number: 4, Code: "Allowed IPs = 10.0.0.1, ::1", Comment: "#x"},
		{Number: 5, Code: "Key=AA=="},
	}
	if got := slices.Collect(Lines(sample)); !slices.Equal(got, want) {
		t.Errorf("Lines(%q) = %+v, want %+v", sample, got, want)
	}
}

func TestSettings(t *testing.T) {
	// Each row has the key and the value of Setting, and then those of CompactSetting.
	for text, want := range map[string][4]string{
		"[ Peer ]":                   {"[ peer ]", "", "[peer]", ""},
		"PostUp = a; b c # d":        {"postup", "a; b c", "postup=", "a;bc"},
		"Public\u212aey=AA==":        {"public\u212aey", "AA==", "public\u212aey=", "AA=="}, // the Kelvin sign is no K
		"MTU\u00a0= 1":               {"mtu\u00a0", "1", "mtu\u00a0=", "1"},
		Normalize("MTU\u00a0= 1280"): {"mtu", "1280", "mtu=", "1280"},
	} {
		var got [4]string
		got[0], got[1] = Split(text).Setting()
		got[2], got[3] = Split(text).CompactSetting()
		if got != want {
			t.Errorf("Setting and CompactSetting of %q = %q, want %q", text, got, want)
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
			if again.Code != l.Code || again.Comment != l.Comment {
				t.Fatalf("Split(%q) = %+v, want the code and the comment of %+v", l.Code+l.Comment, again, l)
			}
			if got := Split(raw[l.Number-1]); got != again {
				t.Fatalf("line %d of the text is %+v, but Lines yields %+v", l.Number, got, l)
			}
			if strings.ContainsAny(l.Code, "#\n") {
				t.Fatalf("the code %q holds a comment or a line break", l.Code)
			}
			key, value := l.Setting()
			compactKey, compactValue := l.CompactSetting()
			if compact(key) != strings.TrimSuffix(compactKey, "=") || compact(value) != compactValue {
				t.Fatalf("for %q, Setting() = %q, %q, but CompactSetting() = %q, %q", l.Code, key, value, compactKey, compactValue)
			}
			items := List(value)
			if slices.Contains(items, "") {
				t.Fatalf("List(%q) = %q, want no empty item", value, items)
			}
			if strings.Join(items, "") != strings.ReplaceAll(compactValue, ",", "") {
				t.Fatalf("List(%q) = %q, want all characters but commas and blanks", value, items)
			}
		}
	})
}

func TestIsBackup(t *testing.T) {
	for _, c := range []struct {
		name       string
		allowedIPs string
		want       bool
	}{
		{name: "no addresses", allowedIPs: "", want: true},
		{name: "the first backup peer", allowedIPs: BackupAllowedIP("key", 0).String(), want: true},
		{name: "the last backup peer", allowedIPs: BackupAllowedIP("key", 2).String(), want: true},
		{name: "the whole reserved range", allowedIPs: "198.19.0.0/16"},
		{name: "a host outside the range", allowedIPs: "10.0.0.1/32"},
		{name: "a further network", allowedIPs: "198.19.0.1/32, 10.0.0.0/8"},
	} {
		if got := IsBackup(c.allowedIPs); got != c.want {
			t.Errorf("%s: IsBackup(%q) = %t, want %t", c.name, c.allowedIPs, got, c.want)
		}
	}
}
