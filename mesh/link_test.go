package mesh

import (
	"bytes"
	"testing"
	"time"
)

func TestEchoOvertakesNoQueuedFrame(t *testing.T) {
	l := &link{out: make(chan []byte, 1)}
	nextEcho := func() uint64 {
		_, body, err := readFrame(bytes.NewReader(l.stampHeartbeat(heartbeat{Seq: 1})), controlLimit)
		if err != nil {
			t.Fatal(err)
		}
		var b heartbeat
		if err := decode(body, &b); err != nil {
			t.Fatal(err)
		}
		return b.Echo
	}
	l.out <- encode(kindCall, message{Kind: "transfer"})
	l.onHeartbeat(heartbeat{Seq: 7}, time.Now())
	if echo := nextEcho(); echo != 0 {
		t.Errorf("echo %d ahead of a queued call", echo)
	}
	<-l.out
	if echo := nextEcho(); echo != 7 {
		t.Errorf("echo %d after the call, want 7", echo)
	}
}
