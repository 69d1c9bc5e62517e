package vip

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
)

func TestRunCommand(t *testing.T) {
	testenv.NeedPrograms(t, "sh", "seq", "sleep")
	t.Setenv("GATEMESH_KEY", "secret")
	for _, c := range []struct {
		name   string
		script string
		limit  time.Duration
		want   string // the end of the error's text
	}{
		{"secrets are not inherited", `test -z "$GATEMESH_KEY"`, time.Minute, "<nil>"},
		{"the end of the output is reported", `seq 9999 >&2; echo denied >&2; exit 3`, time.Minute, `9999\ndenied"`},
		{"a slow command is killed", `sleep 60; true`, 20 * time.Millisecond, "did not finish within 20ms"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := fmt.Sprint(runCommand(t.Context(), c.limit, []string{"sh", "-c", c.script}))
			if !strings.HasSuffix(got, c.want) {
				t.Errorf("runCommand(%q) = %s, want the suffix %s", c.script, got, c.want)
			}
			if len(got) > 2*hookOutput {
				t.Errorf("the error has %d bytes, want at most %d", len(got), 2*hookOutput)
			}
		})
	}
}
