package wsconn

import (
	"bytes"
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/coder/websocket"
)

// echoServer sends each datagram back. The channel gets the error of each connection.
func echoServer(t *testing.T) (address string, ended <-chan error) {
	errs := make(chan error, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c, err := Accept(w, r, nil)
		if err == nil {
			q := NewQueue()
			err = c.Run(t.Context(), q, q.Send)
		}
		errs <- err
	}))
	t.Cleanup(server.Close)
	return server.Listener.Addr().String(), errs
}

func upgrade(t *testing.T, address string) (*Conn, error) {
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	return Upgrade(t.Context(), c, address)
}

func TestDatagramsKeepBoundsAndOrder(t *testing.T) {
	address, _ := echoServer(t)
	var sent, got [][]byte
	for i, size := range []int{1, 32, 1452, 40000, 40000, maxMessage - prefixSize, 148} {
		sent = append(sent, bytes.Repeat([]byte{byte(i)}, size))
	}
	q := NewQueue()
	q.Send(sent) // before the connection is open
	c, err := upgrade(t, address)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	err = c.Run(ctx, q, func(datagrams [][]byte) {
		for _, d := range datagrams {
			got = append(got, bytes.Clone(d))
			if len(got) == len(sent) {
				cancel()
			}
		}
	})
	if !slices.EqualFunc(got, sent, bytes.Equal) {
		t.Errorf("%d datagrams came back, want the %d that were sent, unchanged; Run = %v", len(got), len(sent), err)
	}
}

func TestMalformedMessageEndsTheConnection(t *testing.T) {
	address, ended := echoServer(t)
	for name, c := range map[string]struct {
		kind    websocket.MessageType
		message []byte
	}{
		"text":           {websocket.MessageText, []byte{0, 1, 'a'}},
		"half a length":  {websocket.MessageBinary, []byte{0, 1, 'a', 0}},
		"short datagram": {websocket.MessageBinary, []byte{0, 2, 'a'}},
		"empty datagram": {websocket.MessageBinary, []byte{0, 0}},
		"too many bytes": {websocket.MessageBinary, bytes.Repeat(append([]byte{0, 62}, make([]byte, 62)...), 1<<10)},
		"too many parts": {websocket.MessageBinary, bytes.Repeat([]byte{0, 1, 'a'}, 2049)},
	} {
		socket, _, err := websocket.Dial(t.Context(), "ws://"+address+Path, nil) //nolint:bodyclose // Dial closes it
		if err != nil {
			t.Fatal(err)
		}
		_ = socket.Write(t.Context(), c.kind, c.message) // the server may have closed already
		if _, _, err := socket.Read(t.Context()); err == nil {
			t.Errorf("%s: the server has answered, want a closed connection", name)
		}
		_ = socket.CloseNow()
		if err := <-ended; !errors.Is(err, errMalformed) {
			t.Errorf("%s: the server's Run = %v, want errMalformed", name, err)
		}
	}
}

func TestCaptivePortalIsNamed(t *testing.T) {
	portal := httptest.NewServer(http.RedirectHandler("/login", http.StatusFound))
	defer portal.Close()
	if _, err := upgrade(t, portal.Listener.Addr().String()); err == nil || !strings.HasSuffix(err.Error(), "not a gateway: it answers 302 Found") {
		t.Errorf("Upgrade at a portal = %v, want an error that names the redirect", err)
	}
}

func FuzzSplit(f *testing.F) {
	f.Add([]byte{0, 1, 'a', 0, 2, 'b', 'c'})
	f.Add([]byte{0, 3, 'a'})
	f.Fuzz(func(t *testing.T, m []byte) {
		datagrams, err := split(nil, m)
		if err != nil || len(m) > maxMessage {
			return
		}
		if slices.ContainsFunc(datagrams, func(d []byte) bool { return cap(d) > len(d) }) {
			t.Error("a datagram can grow into the next")
		}
		q := NewQueue()
		q.Send(datagrams)
		if got := q.take(); !bytes.Equal(got, m) {
			t.Errorf("the datagrams make the message %x, want %x", got, m)
		}
	})
}
