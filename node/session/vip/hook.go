package vip

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"gatemesh/node/loop"
)

const (
	hookTimeout = 30 * time.Second // limit of one run, and of the pause between runs
	hookTries   = 3                // consecutive failures after which another gateway may try
	hookPenalty = 2 * time.Minute  // how long a failure is remembered
	hookOutput  = 200              // trailing bytes of its output that are shown
)

// hookFailure records the last error of a series of failed hook runs.
type hookFailure struct {
	err   error
	count int
	at    time.Time
}

// callHook runs the hook until it succeeds or ctx ends.
func (k *Keeper) callHook(ctx context.Context, a *address) {
	for count, pause := 1, time.Second; ; count, pause = count+1, min(2*pause, hookTimeout) {
		err := runCommand(ctx, hookTimeout, append(slices.Clip(k.cfg.Hook), a.addr.String(), a.link.Interface))
		if err == nil {
			a.hookFailure.Store(nil)
		}
		if err == nil || ctx.Err() != nil {
			return
		}
		a.hookFailure.Store(&hookFailure{err, count, time.Now()})
		if loop.Sleep(ctx, pause) != nil {
			return
		}
	}
}

// runCommand runs a program without the GATEMESH_ environment variables, which may hold the cluster key.
func runCommand(ctx context.Context, limit time.Duration, words []string) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var output tail
	cmd := exec.CommandContext(ctx, words[0], words[1:]...)
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "GATEMESH_") })
	cmd.Stderr, cmd.WaitDelay = &output, time.Second
	killWithChildren(cmd)
	switch err := cmd.Run(); {
	case err == nil, errors.Is(err, exec.ErrWaitDelay):
		return nil
	case ctx.Err() != nil:
		return fmt.Errorf("it did not end within %v", limit)
	case len(output) > 0:
		return fmt.Errorf("%w: %q", err, strings.TrimSpace(string(output)))
	default:
		return err
	}
}

// tail keeps the last hookOutput bytes.
type tail []byte

func (t *tail) Write(b []byte) (int, error) {
	*t = append(*t, b...)
	*t = (*t)[max(0, len(*t)-hookOutput):]
	return len(b), nil
}
