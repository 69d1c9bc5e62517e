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
		script, want string
		limit        time.Duration
	}{
		{`test -z "$GATEMESH_KEY"`, "<nil>", time.Minute},
		{`seq 9999 >&2; echo denied >&2; exit 3`, `9999\ndenied"`, time.Minute},
		{`sleep 60; true`, "did not finish within 20ms", 20 * time.Millisecond},
	} {
		got := fmt.Sprint(runCommand(t.Context(), c.limit, []string{"sh", "-c", c.script}))
		if !strings.HasSuffix(got, c.want) || len(got) > 2*hookOutput {
			t.Errorf("%s: got %s, want %s", c.script, got, c.want)
		}
	}
}
