//go:build lab

package labtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// scheduleVariable names a file with one letter for each run of TestMissedTargets as a lab: the target that the run misses, "a" or
// "b". Any other letter misses none. Each run also misses the target of a figure, which must neither fail nor repeat the lab.
const scheduleVariable = "GATEMESH_TEST_SCHEDULE"

// TestMissedTargets runs itself as a lab, through the function of .ci/common.sh that repeats labs.
func TestMissedTargets(t *testing.T) {
	if path := os.Getenv(scheduleVariable); path != "" {
		t.Run("a name (with 1+1 signs)", func(t *testing.T) { missAsScheduled(t, path) })
		return
	}
	for _, c := range []struct {
		schedule, left string
		fails          bool
	}{
		{"-aa", "aa", false},
		{"aba", "a", false},
		{"aa-", "", false},
		{"aaaa", "a", true},
	} {
		path := filepath.Join(t.TempDir(), "schedule")
		if err := os.WriteFile(path, []byte(c.schedule), 0o600); err != nil {
			t.Fatal(err)
		}
		script := exec.Command("bash", "-euc", ". ../../../.ci/common.sh; labs -run '^TestMissedTargets$'")
		script.Env = append(os.Environ(), scheduleVariable+"="+path, figuresVariable+"="+path+".figures")
		out, err := script.CombinedOutput()
		left, _ := os.ReadFile(path) // compared below
		listed := strings.Contains(string(out), "\ttarget a\n")
		if (err != nil) != c.fails || string(left) != c.left || listed != (c.schedule[0] == 'a') {
			t.Errorf("%s: error %v, runs left %q; want failure %v, %q\n%s", c.schedule, err, left, c.fails, c.left, out)
		}
		if figures, err := os.ReadFile(path + ".figures"); !strings.Contains(string(figures), "\tMISSED: figure c\n") {
			t.Errorf("%s: the figures are %q, %v", c.schedule, figures, err)
		}
	}
}

func missAsScheduled(t *testing.T, path string) {
	schedule, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, schedule[1:], 0o600); err != nil {
		t.Fatal(err)
	}
	lab := &Lab{tb: t}
	lab.Measure(schedule[0] != 'a', "target a")
	lab.Measure(schedule[0] != 'b', "target b")
	lab.Report(false, "figure c")
}
