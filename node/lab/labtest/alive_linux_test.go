package labtest

import (
	"os"
	"strings"
	"testing"
)

// TestAlive checks whose leftovers are removed.
func TestAlive(t *testing.T) {
	own := namePrefix + owner() + "-1-x"
	for name, want := range map[string]bool{
		own:                                  true,
		ifacePrefix + base36(1) + "-1":       true,
		"gml-zzzzz-1-1-x":                    false, // beyond any process id
		strings.Replace(own, "-1-x", "9", 1): true,  // no such form
		namePrefix + base36(int64(os.Getpid())) + "-1-1-x": false, // our id, another start
		ifacePrefix + "zzzzz-1":                            false,
		"docker0":                                          true,
		"gml-?-1-1":                                        true,
	} {
		if got := alive(name); got != want {
			t.Errorf("alive(%q) = %v", name, got)
		}
	}
}
