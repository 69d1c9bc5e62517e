package labtest

import (
	"os"
	"strings"
	"testing"
)

// A new lab removes the leftovers for which alive is false, so alive must be true for all that is in use or not a lab's.
func TestAlive(t *testing.T) {
	own := namePrefix + processName() + "-1-x"
	start, err := startTime(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}
	reused := namePrefix + base36(int64(os.Getpid())) + "-" + base36(start+1) + "-1-x"
	for _, tt := range []struct {
		name, leftover string
		want           bool
	}{
		{"namespace of this process", own, true},
		{"namespace with an impossible process ID", "gml-zzzzz-1-1-x", false},
		{"namespace with our process ID and another start time", reused, false},
		{"interface of process 1", ifacePrefix + base36(1) + "-1", true},
		{"interface with an impossible process ID", ifacePrefix + "zzzzz-1", false},
		{"too few parts", strings.Replace(own, "-1-x", "9", 1), true},
		{"process ID that is no number", "gml-?-1-1", true},
		{"name of another program", "docker0", true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if got := alive(tt.leftover); got != tt.want {
				t.Errorf("alive(%q) = %v, want %v", tt.leftover, got, tt.want)
			}
		})
	}
}
