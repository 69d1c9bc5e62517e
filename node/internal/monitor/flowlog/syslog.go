package flowlog

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

const (
	maxQueued = 1 << 16 // records that wait for syslog
	maxBatch  = 1 << 12 // records in one connection
	lastSend  = 2 * time.Second
)

var sendBackoff = loop.Backoff{Min: time.Second, Max: 30 * time.Second}

// exporter sends records to syslog. It repeats a batch that has failed, so the receiver may get a record twice.
type exporter struct {
	cfg    *Config
	wake   chan struct{} // capacity 1
	unsent atomic.Uint64

	mu       sync.Mutex // guards the fields below
	receiver string     // "": records are not queued
	queue    []Record
	failure  error     // of the last batch
	lastDrop time.Time // when the queue was last full
}

func (e *exporter) setReceiver(name string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.receiver = name
	if name == "" {
		e.unsent.Add(uint64(len(e.queue)))
		e.queue = nil
		e.failure = nil
		e.lastDrop = time.Time{}
	}
}

// add queues records, as far as there is room. It does not block.
func (e *exporter) add(all ...Record) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.receiver == "" || len(all) == 0 {
		return
	}
	e.queue = append(e.queue, all...)
	e.trim()
	loop.Wake(e.wake)
}

// trim gives up the records beyond maxQueued. e.mu must be held.
func (e *exporter) trim() {
	if excess := len(e.queue) - maxQueued; excess > 0 {
		e.unsent.Add(uint64(excess))
		e.queue = e.queue[:maxQueued]
		e.lastDrop = e.cfg.Now()
	}
}

// run sends the queue until ctx ends, and for at most lastSend after that.
func (e *exporter) run(ctx context.Context) {
	sending, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { _ = loop.Sleep(sending, lastSend); cancel() })()
	for pause := sendBackoff.Min; ; {
		stopped := ctx.Err() != nil // read first, because the last records are queued before ctx ends
		n, err := e.send(sending)
		switch {
		case stopped && err != nil:
			e.setReceiver("")
			e.cfg.Log.Warn("records of the flow log were not sent to syslog", "records", e.unsent.Load(), "err", err)
			return
		case stopped && n == 0:
			return
		case err != nil:
			_ = loop.Sleep(ctx, pause)
			pause = sendBackoff.Next(pause)
		case n == 0:
			pause = sendBackoff.Min
			loop.Wait(ctx, e.wake, nil)
		}
	}
}

// send sends one batch and returns its size. A batch that fails returns to the queue.
func (e *exporter) send(ctx context.Context) (int, error) {
	e.mu.Lock()
	n, receiver := min(len(e.queue), maxBatch), e.receiver
	batch := e.queue[:n:n]
	e.queue = e.queue[n:]
	if len(e.queue) == 0 {
		e.queue = nil
	}
	e.mu.Unlock()
	if n == 0 {
		return 0, nil
	}
	name := e.cfg.Name()
	now := e.cfg.Now()
	lines := make([]string, n)
	for i := range batch {
		lines[i] = syslogLine(batch[i].Flow(name), now)
	}
	err := e.cfg.Send(ctx, receiver, lines)
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.receiver != "" {
		e.failure = err
		if err != nil {
			e.queue = slices.Concat(batch, e.queue)
			e.trim()
		}
	}
	return n, err
}

// syslogLine returns an RFC 5424 message whose text is the flow as JSON.
func syslogLine(f api.Flow, now time.Time) string {
	const daemonInfo = 3<<3 | 6
	text, _ := json.Marshal(f) // all times are valid
	return fmt.Sprintf("<%d>1 %s %s gatemesh - flow - %s",
		daemonInfo, now.UTC().Format("2006-01-02T15:04:05.000Z"), f.Gateway, text)
}

func (e *exporter) check() []api.Check {
	e.mu.Lock()
	defer e.mu.Unlock()
	text, hint := "syslog did not take the flow log's records in time", "check the receiver"
	if e.failure != nil {
		text = "the flow log cannot be sent to syslog: " + e.failure.Error()
		if known, ok := errors.AsType[*fault.Error](e.failure); ok {
			hint = known.Hint
		}
	} else if e.cfg.Now().Sub(e.lastDrop) >= reportFor {
		return nil
	}
	return []api.Check{
		problem.FlowLog.About("syslog",
			fmt.Sprintf("%s; records given up since the gateway started: %d", text, e.unsent.Load()), hint),
	}
}
