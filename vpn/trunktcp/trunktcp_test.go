package trunktcp

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/gateway"
)

const maxSegment = 1199

// connected returns stacks whose path loses every 50th segment.
func connected(t *testing.T, n int) []*Stack {
	var sent atomic.Int64
	return connectedLosing(t, n, func(header.TCP) bool { return sent.Add(1)%50 == 0 })
}

// connectedLosing returns stacks with the IDs {0}, {1} and so on. Their path takes 5 ms.
func connectedLosing(t *testing.T, n int, loses func(header.TCP) bool) []*Stack {
	stacks := make([]*Stack, n)
	for i := range stacks {
		send := func(to gateway.ID, segment []byte) {
			if len(segment) > maxSegment {
				t.Errorf("a segment has %d bytes, want at most %d", len(segment), maxSegment)
			}
			if loses(segment) {
				return
			}
			segment = slices.Clone(segment)
			time.AfterFunc(5*time.Millisecond, func() { stacks[to[0]].Receive(gateway.ID{byte(i)}, segment) })
		}
		stacks[i] = New(Config{MaxSegment: maxSegment, Send: send})
		t.Cleanup(func() { stacks[i].Close() })
	}
	return stacks
}

// Data arrives intact over a lossy path, and Accept names the gateway that has dialled.
func TestConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stacks := connected(t, 3)
		data := make([]byte, 300<<10)
		rand.Read(data)
		for _, i := range []byte{2, 1} {
			out, err := stacks[i].Dial(t.Context(), gateway.ID{0})
			if err != nil {
				t.Fatal(err)
			}
			go func() {
				defer out.Close()
				if _, err := out.Write(data); err != nil {
					t.Error(err)
				}
			}()
			in, from, err := stacks[0].Accept(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if want := (gateway.ID{i}); from != want {
				t.Errorf("Accept names %v, want %v", from, want)
			}
			got, err := io.ReadAll(in)
			if err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(got, data) {
				t.Errorf("read %d bytes that differ from the %d written", len(got), len(data))
			}
			in.Close()
		}
	})
}

func TestCloseArrivesAfterLosses(t *testing.T) {
	for segment := range int64(20) {
		for fins := range int64(4) {
			synctest.Test(t, func(t *testing.T) {
				if err := closeWithLosses(t, segment, fins); err != nil {
					t.Errorf("with data segment %d and %d FINs lost, the reader gets %v, want the end", segment, fins, err)
				}
			})
		}
	}
}

// closeWithLosses writes to a connection and closes it, and returns the error of reading to its end. The path loses the
// data segment with the given number, which counts from 1, and the first FINs.
func closeWithLosses(t *testing.T, lostSegment, lostFINs int64) error {
	var segments, fins atomic.Int64
	stacks := connectedLosing(t, 2, func(segment header.TCP) bool {
		if segment.Flags().Contains(header.TCPFlagFin) {
			return fins.Add(1) <= lostFINs
		}
		return len(segment.Payload()) > 0 && segments.Add(1) == lostSegment
	})
	out, err := stacks[1].Dial(t.Context(), gateway.ID{0})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := out.Write(make([]byte, 20<<10)); err != nil { // fits into the send buffer
		t.Fatal(err)
	}
	out.Close()
	in, _, err := stacks[0].Accept(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	if err := in.SetDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	_, err = io.ReadAll(in)
	return err
}

func TestAcceptEndsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := connected(t, 2)[0]
		accept := func(when string) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, _, err := s.Accept(ctx); err == nil {
				t.Errorf("%s: Accept returned a connection, want an error", when)
			}
		}
		accept("before the first use")
		if s.tcp != nil {
			t.Error("Accept has started the stack")
		}
		if _, err := s.Dial(t.Context(), gateway.ID{1}); err != nil {
			t.Fatal(err)
		}
		accept("after the first use")
	})
}

// Whatever a gateway sends, the replies go to that gateway alone.
func FuzzReceive(f *testing.F) {
	syn := header.TCP(make([]byte, header.TCPMinimumSize))
	syn.Encode(&header.TCPFields{SrcPort: 9, DstPort: port, DataOffset: header.TCPMinimumSize, Flags: header.TCPFlagSyn})
	f.Add([]byte(syn), []byte{})
	f.Add([]byte(syn), bytes.Repeat([]byte{0x5f}, 40))
	f.Fuzz(func(t *testing.T, first, second []byte) {
		synctest.Test(t, func(t *testing.T) {
			sender := gateway.ID{7}
			s := New(Config{
				MaxSegment: maxSegment,
				Send: func(to gateway.ID, _ []byte) {
					if to != sender {
						t.Errorf("a reply went to %v, want %v", to, sender)
					}
				},
			})
			defer s.Close()
			s.Receive(sender, first)
			s.Receive(sender, second)
			synctest.Wait()
		})
	})
}
