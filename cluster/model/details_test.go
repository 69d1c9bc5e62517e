package model

import (
	"strings"
	"testing"
)

func TestIsTag(t *testing.T) {
	longest := strings.Repeat("a", 32)
	for _, tag := range []string{"a", "z", "0", "9", "a-b", "a_.-9", longest} {
		if !IsTag(tag) {
			t.Errorf("IsTag(%q) = false, want true", tag)
		}
	}
	for _, tag := range []string{"", "-", "-a", "a.", "_a", "A", "aBc", "a b", "a,b", "a/b", "a:b", "aéb", "a\n", longest + "a"} {
		if IsTag(tag) {
			t.Errorf("IsTag(%q) = true, want false", tag)
		}
	}
}
