package netstack

import (
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/packet/packettest"
)

// nearby is the round trip to the device in most tests.
const nearby = 40 * time.Millisecond

func (l *line) expectOpen(when string, want int) {
	l.t.Helper()
	synctest.Wait()
	if got := l.Stats().Open; got != want {
		l.t.Errorf("%s: %d connections are open, want %d", when, got, want)
	}
}

// fetch returns how long the server takes to send size bytes to the device.
func fetch(t *testing.T, device deviceEnd, server *pipeEnd, size int) time.Duration {
	t.Helper()
	began := time.Now()
	go server.Write(make([]byte, size))
	if n, err := io.CopyN(io.Discard, device, int64(size)); err != nil {
		t.Fatalf("the device has read %d of %d bytes: %v", n, size, err)
	}
	return time.Since(began)
}

func TestBurstIsRefusedOnlyAtTheLimit(t *testing.T) {
	slow := func(context.Context, string) error {
		time.Sleep(time.Second) // all dials are pending at once
		return nil
	}
	onLine(t, nearby, slow, func(t *testing.T, l *line) {
		var wg sync.WaitGroup
		for range connsEach {
			wg.Go(func() { l.device.Dial(server4) })
		}
		wg.Wait()
		time.Sleep(nearby) // for the last ACKs
		if got := l.Stats(); got.Dialed != connsEach {
			t.Fatalf("Stats() = %+v after %d connections at once, want all dialed", got, connsEach)
		}
		if got := l.Limited(); len(got) > 0 {
			t.Errorf("Limited() = %v before a refusal, want none", got)
		}
		if _, err := l.device.Dial(server4); err == nil {
			t.Error("a connection above the limit was made")
		}
		if got := l.Limited(); !slices.Equal(got, []netip.Addr{device4}) {
			t.Errorf("Limited() = %v, want %v", got, device4)
		}
		time.Sleep(refusalMemory)
		if got := l.Limited(); len(got) > 0 {
			t.Errorf("Limited() = %v long after the refusal, want none", got)
		}
	})
}

func TestFailedDialIsPassedOn(t *testing.T) {
	for _, test := range []struct {
		name string
		to   netip.AddrPort
		err  error
		want string
	}{
		{"closed port", server4, syscall.ECONNREFUSED, "refused"},
		{"absent host", server4, syscall.EHOSTUNREACH, "no route to host"},
		{"no route", server4, noRouteErrors[0], "network is unreachable"},
		{"no route for IPv6", server6, noRouteErrors[0], "network is unreachable"},
		{"prohibited", server4, os.ErrPermission, "no route to host"},
		{"silent host", server4, context.DeadlineExceeded, "deadline exceeded"},
	} {
		t.Run(test.name, func(t *testing.T) {
			fail := func(context.Context, string) error { return &net.OpError{Op: "dial", Err: test.err} }
			onLine(t, nearby, fail, func(t *testing.T, l *line) {
				if _, err := l.device.Dial(test.to); err == nil || !strings.Contains(err.Error(), test.want) {
					t.Errorf("Dial(%v) = %v, want %q", test.to, err, test.want)
				}
				l.expectOpen("afterwards", 0)
			})
		})
	}
}

// The device decides how long it tries, and so reaches a server that is up only after the gateway's dial has timed out.
func TestDialOutlastsTimeout(t *testing.T) {
	var first sync.Once
	late := func(ctx context.Context, _ string) (err error) {
		first.Do(func() {
			<-ctx.Done()
			err = ctx.Err()
		})
		return err
	}
	onLine(t, nearby, late, func(_ *testing.T, l *line) { l.connect(0) })
}

// A device that reuses a source port connects within a round trip, however the previous connection has ended.
func TestPortIsUsableAtOnce(t *testing.T) {
	for name, end := range map[string]func(deviceEnd, *pipeEnd){
		"server closes first": func(device deviceEnd, server *pipeEnd) {
			server.Close()
			io.ReadAll(device)
			device.Close()
			time.Sleep(nearby + time.Millisecond) // until the device has the ACK of its FIN
		},
		"device closes first": func(device deviceEnd, server *pipeEnd) {
			device.CloseWrite()
			io.ReadAll(server)
			server.Close()
			io.ReadAll(device)
			synctest.Wait() // the device's TIME-WAIT ends
		},
		"device resets": func(device deviceEnd, _ *pipeEnd) { device.endpoint.Abort() },
	} {
		t.Run(name, func(t *testing.T) {
			onLine(t, nearby, nil, func(t *testing.T, l *line) {
				l.device.Stack.SetTransportProtocolOption(header.TCPProtocolNumber, new(tcpip.TCPTimeWaitTimeoutOption))
				for i := range 10 {
					began := time.Now()
					device, server := l.connect(5000)
					if took := time.Since(began); took > nearby+2*synPause {
						t.Fatalf("connection %d took %v, want a round trip", i, took)
					}
					fetch(t, device, server, 10)
					end(device, server)
				}
			})
		})
	}
}

// After the end of a connection, a repeated FIN is acknowledged, and a duplicate of the SYN opens no connection.
func TestTimeWait(t *testing.T) {
	onLine(t, 0, nil, func(t *testing.T, l *line) {
		answers := make(chan timedPacket, 10)
		synctest.Wait() // the device waits at the former channel
		l.change(func() { l.down = answers })
		send := func(flags byte, seq, ack uint32) header.TCP {
			shape := packettest.Shape{Protocol: packet.ProtocolTCP, TTL: 64, AddressOffset: 7, Window: 1 << 15}
			shape.Flags = flags
			shape.Seq = seq
			shape.Ack = ack
			l.Stack.Write([][]byte{shape.Build()}, 0)
			synctest.Wait()
			if len(answers) == 0 {
				return nil
			}
			return header.IPv4((<-answers).ip).Payload()
		}
		const syn, fin = byte(header.TCPFlagSyn), packettest.FIN | packettest.ACK

		// The server closes the connection, and the device sends its own FIN twice.
		next := send(syn, 100, 0).SequenceNumber() + 1
		send(packettest.ACK, 101, next)
		(<-l.servers).Close()
		<-answers // the FIN
		for i := range 2 {
			got := send(fin, 101, next+1)
			if got == nil {
				t.Fatalf("FIN %d is not answered, want its ACK", i)
			}
			if got.Flags() != header.TCPFlagAck {
				t.Errorf("FIN %d is answered with the flags %v, want only ACK", i, got.Flags())
			}
			if got.AckNumber() != 102 {
				t.Errorf("the answer to FIN %d acknowledges %d, want 102", i, got.AckNumber())
			}
		}
		l.expectOpen("in TIME-WAIT", 0)
		if got := send(syn, 100, 0); got != nil {
			t.Errorf("a duplicate of the SYN is answered with %x, want no answer", got)
		}
		time.Sleep(timeWait)
		synctest.Wait()
		if got := send(fin, 101, next+1); got == nil || !got.Flags().Contains(header.TCPFlagRst) {
			t.Errorf("after TIME-WAIT a FIN is answered with %x, want a reset", got)
		}
	})
}

func TestClosedConnectionsAreBounded(t *testing.T) {
	onLine(t, 0, nil, func(t *testing.T, l *line) {
		const limit = 8
		l.tcp.closed.each = limit
		entries := func() int {
			l.tcp.mu.Lock()
			defer l.tcp.mu.Unlock()
			return len(l.tcp.entries)
		}
		for range 3 * limit {
			device, server := l.connect(0)
			server.Close()
			io.ReadAll(device)
			device.Close()
		}
		time.Sleep(time.Second) // for the last FIN
		synctest.Wait()
		if got := entries() + len(l.stack.RegisteredEndpoints()); got != limit {
			t.Errorf("%d closed connections are kept, want %d", got, limit)
		}
		time.Sleep(timeWait)
		synctest.Wait()
		if got := entries() + l.tcp.closed.inUse(); got != 0 {
			t.Errorf("%d closed connections are left after TIME-WAIT, want none", got)
		}
	})
}

func TestResetFollowsTheData(t *testing.T) {
	const size = 60_000
	expect := func(t *testing.T, who string, c io.Reader) {
		t.Helper()
		if got, err := io.ReadAll(c); len(got) != size || err == nil {
			t.Errorf("%s has read %d bytes and %v, want %d and a reset", who, len(got), err, size)
		}
	}
	t.Run("of the server", func(t *testing.T) {
		onLine(t, nearby, nil, func(t *testing.T, l *line) {
			device, server := l.connect(0)
			server.Write(make([]byte, size))
			server.reset()
			began := time.Now()
			expect(t, "the device", device)
			if took := time.Since(began); took > time.Second {
				t.Errorf("the reset came after %v, want at most 1s", took)
			}
		})
	})
	t.Run("of a server that refuses an upload", func(t *testing.T) {
		onLine(t, nearby, nil, func(t *testing.T, l *line) {
			device, server := l.connect(0)
			device.Write(make([]byte, 500_000))
			server.Write(make([]byte, size))
			server.in.Close() // the gateway's write fails, and its read sees EOF
			synctest.Wait()
			server.out.Close()
			expect(t, "the device", device)
		})
	})
	t.Run("of the device", func(t *testing.T) {
		onLine(t, nearby, nil, func(t *testing.T, l *line) {
			device, server := l.connect(0)
			go server.Write(make([]byte, 10<<20)) // this direction notices the reset first
			device.Write(make([]byte, size))
			time.Sleep(time.Second) // until the data is acknowledged
			device.endpoint.Abort()
			time.Sleep(time.Second) // the server is busy
			expect(t, "the server", server)
		})
	})
}

func TestResetWaitsOnlyForAReceiver(t *testing.T) {
	onLine(t, nearby, nil, func(t *testing.T, l *line) {
		_, server := l.connect(0)
		time.Sleep(nearby) // for the end of the handshake
		l.change(func() { l.cut = true })
		server.Write(make([]byte, 1000))
		server.reset()
		time.Sleep(time.Minute)
		l.expectOpen("a minute after a reset for a device that is gone", 0)
	})
	onLine(t, nearby, nil, func(t *testing.T, l *line) {
		device, _ := l.connect(0)
		device.Write(make([]byte, 1000))
		time.Sleep(time.Second) // until the data is acknowledged
		device.endpoint.Abort()
		time.Sleep(time.Minute)
		l.expectOpen("a minute after a reset for a server that does not read", 0)
	})
}

func TestHalfClosedConnection(t *testing.T) {
	for _, test := range []struct {
		name      string
		then      func(*line, deviceEnd)
		wantReset bool
	}{
		{"the device waits", func(*line, deviceEnd) { time.Sleep(3 * time.Hour) }, false},
		{"the device resets", func(_ *line, device deviceEnd) {
			device.endpoint.Abort()
			time.Sleep(nearby)
		}, true},
		{"the device forgets it", func(_ *line, device deviceEnd) {
			device.Close()
			time.Sleep(2 * time.Minute)
		}, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			onLine(t, nearby, nil, func(t *testing.T, l *line) {
				device, server := l.connect(0)
				device.CloseWrite()
				io.ReadAll(server)
				time.Sleep(nearby) // for the ACK of the FIN
				test.then(l, device)
				if got := server.wasReset.Load(); got != test.wantReset {
					t.Fatalf("the server has got a reset: %t, want %t", got, test.wantReset)
				}
				if !test.wantReset {
					fetch(t, device, server, 10)
				}
			})
		})
	}
}

// A program that never closes its sockets answers all keepalives, and must not use up its device's connections for good.
func TestConnectionThatOnlyTheServerCloses(t *testing.T) {
	onLine(t, nearby, nil, func(t *testing.T, l *line) {
		device, server := l.connect(0)
		server.CloseWrite()
		go io.Copy(io.Discard, server)
		for range 3 {
			time.Sleep(119 * time.Minute)
			l.expectOpen("while the device sends", 1)
			device.Write([]byte{1})
		}
		time.Sleep(2*time.Hour + 5*time.Minute)
		l.expectOpen("two hours after the last data", 0)
	})
}

// The stack discards unread data at a reset, also after both FINs. The server must not take the rest for all the data.
func TestCutUploadDoesNotEndWithFIN(t *testing.T) {
	onLine(t, nearby, nil, func(t *testing.T, l *line) {
		const size = 50_000
		device, server := l.connect(0)
		server.CloseWrite()
		device.Write(make([]byte, size))
		device.CloseWrite()
		time.Sleep(time.Second) // until both FINs are acknowledged

		server.peer.delay.Store(int64(time.Second)) // the server reads between the two resets
		l.ResetConnections()
		synctest.Wait()
		if got, err := io.ReadAll(server); len(got) < size && err == nil {
			t.Errorf("the server has read %d of %d bytes and EOF, want all or a reset", len(got), size)
		}
		time.Sleep(time.Minute) // for the delayed resets
	})
}

func TestSYNLeavesOpenConnectionAlone(t *testing.T) {
	onLine(t, nearby, nil, func(t *testing.T, l *line) {
		const port = 5000
		device, server := l.connect(port)
		fetch(t, device, server, 10)
		for seq := range uint32(4) {
			l.Stack.Write([][]byte{packet.SYN(netip.AddrPortFrom(device4, port), server4, seq<<30)}, 0)
			time.Sleep(time.Second) // until the stack has the SYN
		}
		fetch(t, device, server, 10)
		l.expectOpen("after other SYNs", 1)
	})
}

func TestIdleConnection(t *testing.T) {
	for name, keepAlive := range map[string]bool{"with keepalives": true, "without keepalives": false} {
		t.Run(name, func(t *testing.T) {
			onLine(t, nearby, nil, func(t *testing.T, l *line) {
				device, server := l.connect(0)
				device.endpoint.SetSockOpt(new(tcpip.KeepaliveIdleOption(10 * time.Minute)))
				device.endpoint.SocketOptions().SetKeepAlive(keepAlive)
				time.Sleep(48 * time.Hour)
				fetch(t, device, server, 10)

				time.Sleep(nearby) // for the ACK
				l.change(func() { l.cut = true })
				time.Sleep(2*time.Hour + 3*time.Minute)
				l.expectOpen("before the time of RFC 5382", 1)
				time.Sleep(2 * time.Minute)
				l.expectOpen("after the time of RFC 5382", 0)
				if !server.wasReset.Load() {
					t.Error("the server has got no reset")
				}
			})
		})
	}
}

// A device delays the ACK of a keystroke's echo. That must not count as a loss, however steady and long the line is.
func TestKeystrokesDoNotSlowDownload(t *testing.T) {
	const (
		roundTrip  = 250 * time.Millisecond
		delayedACK = 40 * time.Millisecond
	)
	var took [2]time.Duration
	for i, keystrokes := range []int{0, 8} {
		onLine(t, roundTrip, nil, func(t *testing.T, l *line) {
			device, server := l.connect(0)
			for range 25 {
				fetch(t, device, server, 3000)
				time.Sleep(roundTrip) // for the next request
			}
			l.change(func() { l.roundTrip += delayedACK })
			for range keystrokes {
				fetch(t, device, server, 100)
				time.Sleep(2 * roundTrip)
			}
			l.change(func() { l.roundTrip = roundTrip })
			time.Sleep(time.Second)
			took[i] = fetch(t, device, server, 1_000_000)
			if n := l.stack.Stats().TCP.Timeouts.Value(); n > 0 {
				t.Errorf("%d timeouts after %d keystrokes on a line without loss, want none", n, keystrokes)
			}
		})
	}
	if took[1] > took[0]+roundTrip {
		t.Errorf("the download takes %v after keystrokes, want at most a round trip more than the %v without", took[1], took[0])
	}
}

// A far device must not make a near device wait longer for a retransmission.
func TestTimeoutFollowsEachHandshake(t *testing.T) {
	onLine(t, 0, nil, func(t *testing.T, l *line) {
		for _, roundTrip := range []time.Duration{600 * time.Millisecond, 2 * time.Millisecond} {
			l.change(func() { l.roundTrip = roundTrip })
			device, server := l.connect(0)
			for range 30 {
				fetch(t, device, server, 10)
				time.Sleep(roundTrip) // for the ACK
			}
			l.change(func() { l.cut = true })
			time.AfterFunc(time.Millisecond, func() { l.change(func() { l.cut = false }) })
			want := roundTrip + 200*time.Millisecond + roundTrip/2
			if got := fetch(t, device, server, 10); got != want {
				t.Errorf("with a round trip of %v, a lost segment arrives after %v, want %v", roundTrip, got, want)
			}
		}
	})
}

// Small messages must not enlarge the congestion window, or the next download overflows the queue of the line.
func TestSmallMessagesDoNotSlowDownload(t *testing.T) {
	var took [2]time.Duration
	var drops [2]int
	for i, messages := range []int{1, 1500} {
		onLine(t, nearby, nil, func(t *testing.T, l *line) {
			l.change(func() {
				l.rate = 20_000_000 / 8
				l.room = 150_000
			})
			device, server := l.connect(0)
			for range messages {
				server.Write(make([]byte, 1000))
				time.Sleep(2 * time.Millisecond) // 4 Mbit/s
			}
			io.CopyN(io.Discard, device, int64(messages)*1000)
			took[i] = fetch(t, device, server, 3_000_000)
			l.change(func() { drops[i] = l.drops })
		})
	}
	if drops[1] > drops[0]+100 {
		t.Errorf("the download loses %d packets after the messages, want at most 100 more than the %d without", drops[1], drops[0])
	}
	if took[1] > took[0]+2*nearby {
		t.Errorf("the download takes %v after the messages, want at most two round trips more than the %v without", took[1], took[0])
	}
}
