package control

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func (a portAnswer) bytes() []byte { return slices.Concat(a.message, a.suffix) }

func configWithChain(size int) Config {
	c := exampleConfig(1)
	c.Epochs = make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(c.Epochs)
	c.Chain = ChainIDOf(c.Epochs)
	return c
}

func TestClientGetsOnlyWhatItLacks(t *testing.T) {
	const size = 2 * maxConfigSize
	config := configWithChain(size)
	for name, c := range map[string]struct {
		have         []byte
		tunnel, port int // bytes of the chain that are sent
	}{
		"no chain":       {nil, size, size},
		"the same chain": {config.Epochs, 0, 0},
		"an older chain": {config.Epochs[:size-300], 300, 300},
		"a newer chain":  {configWithChain(size + 300).Epochs, 0, size},
		"another branch": {append([]byte{^config.Epochs[0]}, config.Epochs[1:]...), size, size},
	} {
		s := newTestServer(t, ClientConfig{Source: sources[0]}, config)
		got, err := s.Fetch(t.Context(), "", "", c.have)
		if err != nil || !bytes.Equal(got.Epochs, config.Epochs) {
			t.Errorf("%s: Fetch returns %d bytes, %v; want the gateway's chain", name, len(got.Epochs), err)
		}
		if most := c.tunnel/chunkSize + 3; len(s.requests) > most {
			t.Errorf("%s: Fetch has sent %d requests, want at most %d", name, len(s.requests), most)
		}

		body, _ := DeviceAnswer{State: DeviceActive, Config: config}.encode(ChainIDOf(c.have))
		b := body.bytes()
		answer, err := parseDeviceAnswer(b, c.have)
		if err != nil || !bytes.Equal(answer.Config.Epochs, config.Epochs) {
			t.Errorf("%s: parseDeviceAnswer returns %d bytes, %v; want the gateway's chain", name, len(answer.Config.Epochs), err)
		}
		if most := c.port + 1000; len(b) > most {
			t.Errorf("%s: the device port's answer has %d bytes, want at most %d", name, len(b), most)
		}
	}
}

func TestFetchContinuesALongChain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := configWithChain(4 * chainPage)
		s := newTestServer(t, ClientConfig{Source: sources[0]}, config)
		// Each Fetch gets answers for less than three of the four pages.
		s.alter = func([]byte) bool { return len(s.requests) < 3*chainPage/chunkSize }
		fetch := func() (Config, error) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			s.requests = nil
			return s.Fetch(ctx, "", "", nil)
		}
		if got, err := fetch(); err == nil {
			t.Fatalf("a chain of %d bytes is taken for the whole", len(got.Epochs))
		}
		if got, err := fetch(); err != nil || !bytes.Equal(got.Epochs, config.Epochs) {
			t.Errorf("the second Fetch returns %d bytes, %v; want the gateway's chain", len(got.Epochs), err)
		}
	})
}

// Each connection ends after a tenth of the chain.
func TestDevicePortContinuesALongChain(t *testing.T) {
	const size = 100_000
	config := configWithChain(size)
	have := []byte("another branch")
	for range 12 {
		body, _ := DeviceAnswer{State: DeviceActive, Config: config}.encode(ChainIDOf(have))
		recorder := httptest.NewRecorder()
		body.write(recorder)
		var sent bytes.Buffer
		response := http.Response{
			StatusCode: http.StatusOK, ProtoMajor: 1, ProtoMinor: 1, ContentLength: -1,
			TransferEncoding: []string{"chunked"}, Body: io.NopCloser(recorder.Body),
		}
		if err := response.Write(&sent); err != nil {
			t.Fatal(err)
		}
		conn := struct {
			io.Reader
			io.Writer
		}{io.LimitReader(&sent, size/10), io.Discard}
		answer, err := AskDevice(conn, DeviceRequest{}, have)
		if incomplete, ok := errors.AsType[*IncompleteChainError](err); ok {
			have = incomplete.Prefix
			continue
		}
		if err != nil || !bytes.Equal(answer.Config.Epochs, config.Epochs) {
			t.Errorf("AskDevice returns %d bytes, %v; want the gateway's chain", len(answer.Config.Epochs), err)
		}
		return
	}
	t.Errorf("after 12 connections, %d bytes have arrived, want %d", len(have), size)
}

func TestChainMustMatchItsID(t *testing.T) {
	config := configWithChain(1000)
	config.Epochs = config.Epochs[:900]
	if _, err := newTestServer(t, ClientConfig{Source: sources[0]}, config).Fetch(t.Context(), "", "", nil); err == nil {
		t.Error("Fetch accepts a chain that does not match its ID")
	}
	b, _ := DeviceAnswer{State: DeviceActive, Config: config}.encode(ChainID{})
	if _, err := parseDeviceAnswer(b.bytes(), config.Epochs); err == nil {
		t.Error("parseDeviceAnswer accepts a chain that does not match its ID")
	}
}
