package membership

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

func TestClusterKeyRoundTrip(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		var k ClusterKey
		copy(k[:], rapid.SliceOfN(rapid.Byte(), 32, 32).Draw(t, "key"))
		s := k.String()
		for _, text := range []string{s, " " + s + "\n", strings.ToUpper(s), k.Unused()} {
			if got, err := ParseClusterKey(text); err != nil || got != k {
				t.Fatalf("ParseClusterKey(%q) = %x, %v; want %x", text, got, err, k)
			}
		}
	})
}

// One wrong letter is always noticed, so that no gateway searches for a cluster with a mistyped key.
func TestClusterKeyChecksum(t *testing.T) {
	s := NewClusterKey().String()
	for i := len(keyPrefix); i < len(s); i++ {
		c := byte('a')
		if s[i] == c {
			c = 'b'
		}
		if _, err := ParseClusterKey(s[:i] + string(c) + s[i+1:]); err == nil {
			t.Errorf("ParseClusterKey accepted %q with letter %d changed to %c", s, i, c)
		}
	}
	for _, bad := range []string{"", "gmk1-", "gmt1-" + s[5:], s[:len(s)-1], s + "a"} {
		if _, err := ParseClusterKey(bad); err == nil {
			t.Errorf("ParseClusterKey(%q) was accepted", bad)
		}
	}
}

func FuzzParseClusterKey(f *testing.F) {
	f.Add(NewClusterKey().String())
	f.Add("gmk1-")
	f.Fuzz(func(t *testing.T, s string) {
		k, err := ParseClusterKey(s)
		if err == nil && !slices.Contains([]string{k.String(), k.Unused()}, strings.ToLower(strings.TrimSpace(s))) {
			t.Fatalf("ParseClusterKey(%q) = %q, want a key that has this text", s, k)
		}
	})
}
