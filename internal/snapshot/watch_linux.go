package snapshot

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
)

// Watch calls report for each HardwareClock and Generation sign, until ctx ends. It skips a source that the process
// cannot read, and returns at once if it can read none. The calls may be concurrent.
func Watch(ctx context.Context, report func(Sign)) {
	var g errgroup.Group // no error is returned
	g.Go(func() error { watchHardwareClock(ctx, readHardwareClock, report); return nil })
	if log, err := os.Open("/dev/kmsg"); err == nil {
		defer log.Close()
		if _, err := log.Seek(0, io.SeekEnd); err == nil {
			defer context.AfterFunc(ctx, func() { _ = log.Close() })()
			watchKernelLog(log, report)
		}
	}
	_ = g.Wait()
}

// minHardwareStep exceeds the errors of a clock that counts whole seconds, and that the kernel adjusts every 11
// minutes.
const minHardwareStep = 2 * time.Second

// watchHardwareClock reads the real-time clock every [loop.Period]. A hypervisor derives that clock from its own, so
// the clock jumps at a restore even if nothing corrects the guest's wall clock.
func watchHardwareClock(ctx context.Context, read func() (time.Time, error), report func(Sign)) {
	var clock Clock
	for {
		switch reading, err := read(); {
		case errors.Is(err, os.ErrNotExist), errors.Is(err, os.ErrPermission):
			return
		case err == nil && clock.Step(reading, time.Now()) >= minHardwareStep:
			report(HardwareClock)
		}
		if loop.Sleep(ctx, loop.Until(loop.Period)) != nil {
			return
		}
	}
}

func readHardwareClock() (time.Time, error) {
	text, err := os.ReadFile("/sys/class/rtc/rtc0/since_epoch")
	if err != nil {
		return time.Time{}, err
	}
	seconds, err := strconv.ParseInt(string(bytes.TrimSpace(text)), 10, 64)
	return time.Unix(seconds, 0), err
}

// forkMessage is what Linux logs when the VM generation ID changes (add_vmfork_randomness in drivers/char/random.c,
// since 5.18). Linux does not give the ID itself to programs.
const forkMessage = "random: crng reseeded due to virtual machine fork"

// watchKernelLog reads the records of /dev/kmsg, one for each Read, until reading fails.
func watchKernelLog(log io.Reader, report func(Sign)) {
	record := make([]byte, 8192)
	for {
		n, err := log.Read(record)
		// EPIPE: the kernel has overwritten records that were not read
		if err != nil && !errors.Is(err, syscall.EPIPE) {
			return
		}
		if _, text, _ := bytes.Cut(record[:n], []byte(";")); bytes.HasPrefix(text, []byte(forkMessage)) {
			report(Generation)
		}
	}
}
