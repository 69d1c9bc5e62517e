package mesh

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestLimitedLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		l := NewLimitedLog(slog.New(slog.NewTextHandler(&out, nil)))
		for range 1000 {
			l.Warn("wrong key", "from", "a")
			l.Warn("wrong code", "from", "b")
		}
		time.Sleep(limitedInterval)
		l.Warn("wrong key", "from", "c")
		time.Sleep(limitedInterval)
		l.Warn("wrong key", "from", "d")
		got := strings.Split(strings.TrimSpace(out.String()), "\n")
		want := []string{
			`msg="wrong key" from=a`, `msg="wrong code" from=b`, `msg="wrong key" from=c not_shown=999`,
			`msg="wrong key" from=d`,
		}
		if len(got) != len(want) {
			t.Fatalf("the log has the lines %q, want %d lines", got, len(want))
		}
		for i := range want {
			if !strings.HasSuffix(got[i], want[i]) {
				t.Errorf("line %d is %q, want the ending %q", i, got[i], want[i])
			}
		}
	})
}
