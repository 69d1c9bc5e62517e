package cli

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// gatedWriter blocks while its gate is not closed.
type gatedWriter struct {
	gate chan struct{}
	text strings.Builder
}

func (w *gatedWriter) Write(p []byte) (int, error) {
	<-w.gate
	return w.text.Write(p)
}

// While the log's file blocks, writers wait only once. Lines beyond the backlog are dropped, and counted.
func TestLogThatHangsStopsNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file := &gatedWriter{gate: make(chan struct{})}
		log := &logWriter{w: file}
		log.onDropped = func(lines int) { fmt.Fprintln(log, "dropped", lines) }
		const size, excess = 1024, 7
		var want strings.Builder
		began := time.Now()
		for i := range 1 + maxBacklog/size + excess {
			line := fmt.Sprintf("%*d\n", size-1, i)
			fmt.Fprint(log, line)
			if i <= maxBacklog/size {
				want.WriteString(line)
			}
		}
		if took := time.Since(began); took != logPatience {
			t.Errorf("the writers have waited for %v, want %v", took, logPatience)
		}
		close(file.gate)
		synctest.Wait()
		fmt.Fprintln(log, "written at once")
		fmt.Fprintf(&want, "dropped %d\nwritten at once\n", excess)
		if got := file.text.String(); got != want.String() {
			t.Errorf("the log has %d of %d bytes, and ends with %q", len(got), want.Len(), got[max(0, len(got)-40):])
		}
	})
}
