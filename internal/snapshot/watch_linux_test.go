package snapshot

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestHardwareClock(t *testing.T) {
	for _, c := range []struct {
		name  string
		step  time.Duration
		signs int
	}{
		{"steady", 0, 0},
		{"adjusted by the kernel", 900 * time.Millisecond, 0},
		{"set back", -time.Hour, 0},
		{"restored", 10 * time.Second, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			// The fifth reading fails, and the clock has made its step from the sixth on.
			var reads, signs int
			read := func() (time.Time, error) {
				switch reads++; {
				case reads < 5:
					return time.Now().Truncate(time.Second), nil
				case reads == 5:
					return time.Time{}, errors.New("the bus is busy")
				}
				return time.Now().Add(c.step).Truncate(time.Second), nil
			}
			watchHardwareClock(ctx, read, func(Sign) { signs++ })
			if signs != c.signs {
				t.Errorf("%s: %d signs, want %d", c.name, signs, c.signs)
			}
		})
	}
}

// overwritten is a kernel log whose oldest records were lost.
type overwritten struct{ reported bool }

func (o *overwritten) Read([]byte) (int, error) {
	if o.reported {
		return 0, io.EOF
	}
	o.reported = true
	return 0, syscall.EPIPE
}

func TestKernelLog(t *testing.T) {
	var signs []Sign
	watchKernelLog(io.MultiReader(
		strings.NewReader("6,801,5140900,-;eth0: link is up\n"),
		strings.NewReader("4,802,5140950,-;a message that only quotes "+forkMessage+"\n"),
		new(overwritten),
		strings.NewReader("5,950,9140900,-;"+forkMessage+"\n"),
	), func(s Sign) { signs = append(signs, s) })
	if want := []Sign{Generation}; !slices.Equal(signs, want) {
		t.Errorf("watchKernelLog reports %q, want %q", signs, want)
	}
}

func TestWatchEndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	Watch(ctx, func(Sign) {})
}
