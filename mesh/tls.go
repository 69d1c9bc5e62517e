package mesh

import (
	"bufio"
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	"net"
	"time"
)

// ALPN protocol IDs (RFC 7301). They identify the purpose of a connection.
const (
	protoLink  = "gatemesh-link/1"
	protoJoin  = "gatemesh-join/1"
	protoAdopt = "gatemesh-adopt/1"
	protoLogin = "gatemesh-login/1"
)

const handshakeTimeout = 5 * time.Second

// identity is a gateway's key with the self-signed certificate that TLS 1.3 requires. Only the key
// matters; names and dates of certificates are ignored.
type identity struct {
	id   GatewayID
	key  ed25519.PrivateKey
	cert tls.Certificate
}

func newIdentity(key ed25519.PrivateKey) (identity, error) {
	if len(key) != ed25519.PrivateKeySize {
		return identity{}, errors.New("key is not an Ed25519 private key")
	}
	public := key.Public().(ed25519.PublicKey)
	id := IDOf(public)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: id.String()},
		NotBefore:    time.Unix(0, 0),
		NotAfter:     time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC), // no expiry (RFC 5280 section 4.1.2.5)
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	if err != nil {
		return identity{}, fmt.Errorf("create certificate: %w", err)
	}
	return identity{id, key, tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}}, nil
}

func (i identity) public() ed25519.PublicKey { return i.key.Public().(ed25519.PublicKey) }

// config returns the TLS configuration for either side.
func (i identity) config(protos ...string) *tls.Config {
	return &tls.Config{
		Certificates:           []tls.Certificate{i.cert},
		MinVersion:             tls.VersionTLS13,
		NextProtos:             protos,
		ClientAuth:             tls.RequireAnyClientCert,
		InsecureSkipVerify:     true, // there is no CA: VerifyConnection checks the key, Config.Admit decides
		SessionTicketsDisabled: true,
		VerifyConnection: func(s tls.ConnectionState) error {
			_, err := peerKey(s)
			return err
		},
	}
}

// peerKey returns the key that the other side has proven.
func peerKey(s tls.ConnectionState) (ed25519.PublicKey, error) {
	if len(s.PeerCertificates) != 1 {
		return nil, fmt.Errorf("peer sent %d certificates, want 1", len(s.PeerCertificates))
	}
	key, ok := s.PeerCertificates[0].PublicKey.(ed25519.PublicKey)
	if !ok {
		return nil, errors.New("peer has no Ed25519 key")
	}
	return key, nil
}

// wire is an authenticated TLS connection that carries frames. One goroutine may read and one
// write; any may close.
type wire struct {
	conn  *tls.Conn
	raw   net.Conn
	r     *bufio.Reader
	proto string
	key   ed25519.PublicKey // of the other side
	via   *link             // link to the relay; nil if the connection is direct
}

// handshake runs the TLS handshake on raw, as a client of protos[0] or as a server of all protos.
// It closes raw if it fails.
func (i identity) handshake(ctx context.Context, raw net.Conn, client bool, protos ...string) (*wire, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	var conn *tls.Conn
	if client {
		conn = tls.Client(raw, i.config(protos...))
	} else {
		conn = tls.Server(raw, i.config(protos...))
	}
	w, err := &wire{conn: conn, raw: raw}, conn.HandshakeContext(ctx)
	if err == nil {
		state := conn.ConnectionState()
		w.proto = state.NegotiatedProtocol
		w.key, err = peerKey(state)
		if err == nil && w.proto == "" {
			err = errors.New("no application protocol")
		}
	}
	if err != nil {
		raw.Close()
		return nil, fmt.Errorf("handshake: %w", err)
	}
	w.r = bufio.NewReaderSize(conn, 16<<10)
	return w, nil
}

// close closes the connection without TLS's close_notify, which could block. The mesh has its own
// goodbye frames.
func (w *wire) close() { w.raw.Close() }

// write sends frames in one write, within timeout.
func (w *wire) write(timeout time.Duration, frames ...[]byte) error {
	if err := w.conn.SetWriteDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}
	b := frames[0]
	if len(frames) > 1 {
		b = bytes.Join(frames, nil)
	}
	_, err := w.conn.Write(b)
	return err
}

// read returns the next frame, of at most limit bytes. A timeout of 0 means none.
func (w *wire) read(limit int, timeout time.Duration) (kind, []byte, error) {
	var deadline time.Time
	if timeout > 0 {
		deadline = time.Now().Add(timeout)
	}
	if err := w.conn.SetReadDeadline(deadline); err != nil {
		return 0, nil, err
	}
	return readFrame(w.r, limit)
}

// readFirst returns the body of the first frame, which must be of kind want.
func (w *wire) readFirst(want kind) ([]byte, error) {
	k, body, err := w.read(helloLimit, handshakeTimeout)
	if err != nil {
		return nil, fmt.Errorf("read first frame: %w", err)
	}
	if k != want {
		return nil, fmt.Errorf("%w: kind %d instead of %d", errFrame, k, want)
	}
	return body, nil
}

// refuse sends the reason and closes the connection.
func (w *wire) refuse(code reason, text string) {
	w.refuseWith(refusal{Code: code, Text: clipText(text, maxReason)})
}

// refuseFor sends a refusal for err: a policy refusal if err is a RefusedError, and refusedFailed otherwise.
func (w *wire) refuseFor(err error) {
	r := refusal{Code: refusedFailed, Text: err.Error()}
	var no *RefusedError
	if errors.As(err, &no) {
		r = refusal{Code: refusedPolicy, Text: no.Reason, Hint: no.Hint}
	}
	r.Text, r.Hint = clipText(r.Text, maxReason), clipText(r.Hint, maxReason)
	w.refuseWith(r)
}

func (w *wire) refuseWith(r refusal) {
	// The error is ignored: the closed connection also signals the refusal.
	_ = w.write(time.Second, encode(kindRefuse, r))
	w.finish()
}

// finish closes the connection after the other side has read everything. Closing a socket with
// unread bytes resets it, and the last frame could be lost.
func (w *wire) finish() {
	w.closeWrite()
	_ = w.raw.SetReadDeadline(time.Now().Add(goodbyeTimeout))
	var b [512]byte
	for range 64 {
		if _, err := w.raw.Read(b[:]); err != nil {
			break
		}
	}
	w.close()
}

// closeWrite closes the sending direction.
func (w *wire) closeWrite() {
	if half, ok := w.raw.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite()
	}
}
