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
		name     string
		schedule string
		left     string // the part of the schedule that no run has used
		fails    bool
	}{
		{name: "no miss", schedule: "-aa", left: "aa"},
		{name: "two different misses", schedule: "aba", left: "a"},
		{name: "the same miss twice", schedule: "aa-", left: ""},
		{name: "the same miss three times", schedule: "aaaa", left: "a", fails: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "schedule")
			if err := os.WriteFile(path, []byte(c.schedule), 0o600); err != nil {
				t.Fatal(err)
			}
			script := exec.Command("bash", "-euc", ". ../../../.ci/common.sh; labs -run '^TestMissedTargets$'")
			script.Env = append(os.Environ(), scheduleVariable+"="+path, figuresVariable+"="+path+".figures")
			out, err := script.CombinedOutput()
			if (err != nil) != c.fails {
				t.Errorf("labs ends with %v; want a failure: %v\n%s", err, c.fails, out)
			}
			if left, err := os.ReadFile(path); string(left) != c.left {
				t.Errorf("the runs leave the schedule %q, %v; want %q\n%s", left, err, c.left, out)
			}
			if listed, want := strings.Contains(string(out), "\ttarget a\n"), c.schedule[0] == 'a'; listed != want {
				t.Errorf("labs lists target a as missed: %v, want %v\n%s", listed, want, out)
			}
			if figures, err := os.ReadFile(path + ".figures"); !strings.Contains(string(figures), "\tMISSED: figure c\n") {
				t.Errorf("the figures are %q, %v; want the missed figure c", figures, err)
			}
		})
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
