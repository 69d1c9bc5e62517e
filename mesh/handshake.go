package mesh

import (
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
	"net/netip"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/printable"
)

// class is the purpose of a connection of a link.
type class uint8

const (
	classControl  class = 1
	classBulk     class = 2
	classRelay    class = 3 // see relayConn
	classCallBack class = 4 // a relayConn that the accepting side requested
)

// hello is the first frame in each direction on every connection of a link. At that point TLS has proven the sender's
// key, but not its membership.
type hello struct {
	Cluster  []byte         `cbor:"1,keyasint"` // 16 bytes
	ProtoMin uint           `cbor:"2,keyasint"`
	ProtoMax uint           `cbor:"3,keyasint"`
	Version  string         `cbor:"4,keyasint,omitempty"`
	Name     string         `cbor:"5,keyasint,omitempty"`
	Voucher  []byte         `cbor:"6,keyasint,omitempty"`
	Class    class          `cbor:"7,keyasint"`
	Addr     netip.AddrPort `cbor:"8,keyasint"` // where the sender listens
	Boot     uint64         `cbor:"9,keyasint"` // boot number of the sender's process
	// orders the processes that have the sender's key, see copies.go
	Started int64 `cbor:"14,keyasint,omitempty"`
	Copy    bool  `cbor:"15,keyasint,omitempty"` // a member has refused the sender as a copy
	// link ID: 16 random bytes chosen by the dialer; the same on the control and bulk connections
	Link      []byte   `cbor:"10,keyasint"`
	States    []string `cbor:"11,keyasint,omitempty"` // names of the sender's states
	Gossip    uint64   `cbor:"12,keyasint,omitempty"` // boot number in the sender's serf name; 0 if equal to Boot
	HelloData []byte   `cbor:"13,keyasint,omitempty"` // only on the control connection

	// the sender is the dialer, and does not admit the receiver without a voucher
	WantsVoucher bool `cbor:"20,keyasint,omitempty"`
	// ID of a link on which the dialer hears nothing, although the receiver may; only on a control connection in a trunk
	Silent []byte `cbor:"21,keyasint,omitempty"`

	// the newest data format that the sender understands
	Format int `cbor:"24,keyasint,omitempty"`

	Outside netip.AddrPort `cbor:"22,keyasint,omitzero"`  // see Addrs.Outside
	Apart   bool           `cbor:"23,keyasint,omitempty"` // the connection does not run over the network of Addr
}

// gossip returns the boot number in the sender's serf name.
func (h hello) gossip() uint64 {
	if h.Gossip != 0 {
		return h.Gossip
	}
	return h.Boot
}

func parseHello(body []byte) (hello, error) {
	var h hello
	if err := decode(body, &h); err != nil {
		return hello{}, err
	}
	ok := len(h.Cluster) == 16 && len(h.Link) == 16 && len(h.Voucher) <= maxVoucher &&
		len(h.HelloData) <= MaxHelloData && len(h.Silent) <= 16 &&
		len(h.Name) <= maxNameLen && len(h.Version) <= maxNameLen && len(h.States) <= maxNames &&
		h.ProtoMin <= h.ProtoMax && h.Addr.Addr().Zone() == "" && h.Outside.Addr().Zone() == ""
	for _, s := range h.States {
		ok = ok && len(s) <= maxNameLen
	}
	if !ok {
		return hello{}, fmt.Errorf("%w: hello out of bounds", errFrame)
	}
	h.Addr = netip.AddrPortFrom(h.Addr.Addr().Unmap(), h.Addr.Port())
	h.Outside = netip.AddrPortFrom(h.Outside.Addr().Unmap(), h.Outside.Port())
	return h, nil
}

// reason is the wire code of a refusal. Numbers are never reused.
type reason uint8

const (
	refusedVersion   reason = 1 // no common version of the protocol
	refusedCluster   reason = 2 // a different cluster
	refusedAdmission reason = 3 // the key is not a member's
	refusedDuplicate reason = 4 // a better link exists
	refusedSelf      reason = 5 // the dialer reached itself
	refusedLink      reason = 6 // bulk connection without its control connection
	refusedProof     reason = 7 // wrong secret: a different cluster key
	refusedNobody    reason = 8 // this gateway cannot admit anybody
	refusedPolicy    reason = 9 // authenticated, but refused by policy; the text says why
	refusedLeaving   reason = 10
	refusedEvicted   reason = 20 // the key was evicted permanently
	refusedSuspended reason = 21 // the key is suspended and may be admitted again
	refusedRemoved   reason = 22 // the gateway was removed as dead; final, like refusedEvicted
	refusedLeft      reason = 23 // the gateway has left the cluster; final, like refusedEvicted
	refusedCopy      reason = 24 // an earlier process with the same key still runs
	refusedIDTaken   reason = 30 // see ErrIDTaken
	refusedAlive     reason = 31 // see AliveError; the text is the gateway's name
	refusedApproval  reason = 32 // see NeedsApproval
	refusedFailed    reason = 11 // authenticated, but an error occurred; the text has the details
)

func (r reason) String() string {
	switch r {
	case refusedVersion:
		return "no common version of the protocol"
	case refusedCluster:
		return "another cluster"
	case refusedAdmission:
		return "not admitted"
	case refusedDuplicate:
		return "a preferred link exists"
	case refusedSelf:
		return "a gateway dialed itself"
	case refusedLink:
		return "no such link"
	case refusedProof:
		return "another cluster key"
	case refusedNobody:
		return "that gateway cannot admit others"
	case refusedPolicy:
		return "refused by policy"
	case refusedLeaving:
		return "leaving"
	case refusedEvicted:
		return "evicted"
	case refusedRemoved:
		return "removed as dead"
	case refusedLeft:
		return "has left the cluster"
	case refusedCopy:
		return "a copy of another gateway"
	case refusedSuspended:
		return "admission suspended"
	case refusedIDTaken:
		return ErrIDTaken.Error()
	case refusedAlive:
		return "the newcomer has removed a running gateway"
	case refusedApproval:
		return "an administrator must admit this gateway"
	case refusedFailed:
		return "error at the other gateway"
	}
	return fmt.Sprintf("reason %d", uint8(r))
}

// refusal is the body of kindRefuse.
type refusal struct {
	Code  reason `cbor:"1,keyasint"`
	Text  string `cbor:"2,keyasint,omitempty"`
	Hint  string `cbor:"3,keyasint,omitempty"`
	Cause []byte `cbor:"4,keyasint,omitempty"` // see Config.ExclusionCause

	Original netip.AddrPort `cbor:"5,keyasint,omitzero"` // for refusedCopy, see Copy

	// An exclusion has a voucher if the dialer wants one, because the dialer would not believe the refusal otherwise. A
	// refusal has no hello data: the dialer may have reached a copy of the cluster that was restored from a backup.
	Voucher []byte `cbor:"6,keyasint,omitempty"`
}

// excludes reports whether the reason says that the refused gateway has left, or was evicted, removed or suspended.
func (r reason) excludes() bool {
	return r == refusedEvicted || r == refusedRemoved || r == refusedLeft || r == refusedSuspended
}

// RefusedError means that the other gateway refused this gateway. If Config.Secrets, Config.Accept, Config.Login or an
// Adoptee returns a RefusedError, its Reason and Hint are sent unchanged.
type RefusedError struct {
	Reason string // human-readable, at most 256 bytes
	Hint   string // what to do about it, at most 256 bytes; may be empty
	// Final is set by Join if an authenticated member refused by policy, so that retrying is useless.
	Final bool
	code  reason
	text  string
	cause []byte
	byUs  bool

	authenticated bool // set by Join

	original netip.AddrPort
	voucher  []byte
}

// Error implements error.
func (e *RefusedError) Error() string { return "refused: " + e.Reason }

// VersionMismatch reports whether the gateways have no version of the protocol in common.
func (e *RefusedError) VersionMismatch() bool { return e.code == refusedVersion }

// NeedsApproval returns the error with which Config.Accept refuses a newcomer until an administrator approves it. The
// refusal is not final.
func NeedsApproval(hint string) error {
	return &RefusedError{Reason: refusedApproval.String(), Hint: hint, code: refusedApproval}
}

// NeedsApproval reports whether a member that has proven the credential waits for an administrator.
func (e *RefusedError) NeedsApproval() bool { return e.code == refusedApproval && e.authenticated }

// Failed reports whether the other gateway could not decide, because of an error or because it is not ready.
func (e *RefusedError) Failed() bool { return e.code == refusedFailed }

// parseRefusal decodes a refusal. It always returns an error: a *RefusedError, or a decoding error.
func parseRefusal(body []byte) error {
	var r refusal
	if err := decode(body, &r); err != nil {
		return err
	}
	if len(r.Text) > maxReason || len(r.Hint) > maxReason || len(r.Cause) > maxReason ||
		r.Original.Addr().Zone() != "" || len(r.Voucher) > maxVoucher {
		return fmt.Errorf("%w: refusal out of bounds", errFrame)
	}
	// The texts may be unauthenticated, and may be printed to a terminal.
	r.Text = printable.Text(r.Text)
	r.Hint = printable.Text(r.Hint)
	e := &RefusedError{
		Reason:   r.Code.String(),
		Hint:     r.Hint,
		code:     r.Code,
		text:     r.Text,
		cause:    r.Cause,
		original: r.Original,
		voucher:  r.Voucher,
	}
	switch {
	case r.Text != "" && r.Code == refusedPolicy:
		e.Reason = r.Text
	case r.Text != "":
		e.Reason += ": " + r.Text
	}
	return e
}

// protoMin and protoMax are the oldest and newest protocol versions that this program supports. Version 8 is that of
// 0.2.0. 0.1.0 speaks it too, and is refused for its data format; see Config.RequiredFormat.
const protoMin = 8

// Protocol returns the range of protocol versions that this program supports.
func Protocol() (oldest, newest uint) { return protoMin, protoMax }

// commonVersion returns the newest protocol version that both this program and a peer support. The parameters are the
// peer's oldest and newest versions.
func commonVersion(oldest, newest uint) (version uint, ok bool) {
	return min(newest, protoMax), oldest <= protoMax && newest >= protoMin
}

// versionMismatch explains to a peer why there is no common version.
func versionMismatch(oldest, newest uint) string {
	what := "new"
	if newest < protoMin {
		what = "old"
	}
	return fmt.Sprintf("your version is too %s: you support protocol version %s, the other side %s",
		what, versionRange(oldest, newest), versionRange(protoMin, protoMax))
}

func versionRange(oldest, newest uint) string {
	if oldest == newest {
		return fmt.Sprint(oldest)
	}
	return fmt.Sprintf("%d to %d", oldest, newest)
}

// ALPN protocol IDs (RFC 7301). They identify the purpose of a connection.
const (
	protoLink  = "gatemesh-link/1"
	protoJoin  = "gatemesh-join/1"
	protoAdopt = "gatemesh-adopt/1"
	protoLogin = "gatemesh-login/1"

	protoReverse = "gatemesh-reverse/1" // see reverse.go
)

const handshakeTimeout = 5 * time.Second

// identity is a gateway's key with the self-signed certificate that TLS 1.3 requires. Only the key
// matters; names and dates of certificates are ignored.
type identity struct {
	id   gateway.ID
	key  ed25519.PrivateKey
	cert tls.Certificate

	slots chan struct{} // semaphore that limits the handshakes that compute at once; see handshakeConn
}

func newIdentity(key ed25519.PrivateKey) (identity, error) {
	if len(key) != ed25519.PrivateKeySize {
		return identity{}, errors.New("key is not an Ed25519 private key")
	}
	public := key.Public().(ed25519.PublicKey)
	id := gateway.IDOf(public)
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
	return identity{
		id:    id,
		key:   key,
		cert:  tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key},
		slots: make(chan struct{}, backgroundCores()),
	}, nil
}

func (i identity) public() ed25519.PublicKey { return i.key.Public().(ed25519.PublicKey) }

// config returns the TLS configuration for either side.
func (i identity) config(protos ...string) *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{i.cert},
		MinVersion:   tls.VersionTLS13,
		// Links carry session keys and preshared keys, which must stay secret from a future quantum computer.
		CurvePreferences: []tls.CurveID{tls.X25519MLKEM768},
		NextProtos:       protos,
		ClientAuth:       tls.RequireAnyClientCert,
		// There is no CA; VerifyConnection checks the key type, and Config.Admit checks membership.
		InsecureSkipVerify:     true,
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
	proto string
	key   ed25519.PublicKey // the public key of the other side
	via   *link             // link to the relay; nil if the connection has no relay

	inTrunk bool // the connection runs through Config.Trunks
}

// route is the way that a connection takes. A lower value is preferred.
type route uint8

const (
	routeDirect route = iota
	routeTrunk
	routeRelay
)

func (w *wire) route() route {
	switch {
	case w.via != nil:
		return routeRelay
	case w.inTrunk:
		return routeTrunk
	}
	return routeDirect
}

// handshake runs the TLS handshake on raw, as a client or as a server. The server chooses its first of protos that
// the client offers. It closes raw if it fails.
func (i identity) handshake(ctx context.Context, raw net.Conn, client bool, protos ...string) (*wire, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	limited := &handshakeConn{Conn: raw, slots: i.slots}
	w := &wire{raw: raw}
	if client {
		w.conn = tls.Client(limited, i.config(protos...))
	} else {
		w.conn = tls.Server(limited, i.config(protos...))
	}
	i.slots <- struct{}{}
	err := w.conn.HandshakeContext(ctx)
	<-i.slots
	limited.slots = nil
	if err == nil {
		state := w.conn.ConnectionState()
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
	return w, nil
}

// handshakeConn is the connection below a TLS handshake, which holds a slot while it computes. So many handshakes at
// once wait for each other, and not in the scheduler's queue, where they would delay the heartbeats. The slot is
// released during I/O, so a slow or hostile peer holds none.
type handshakeConn struct {
	net.Conn
	slots chan struct{} // nil after the handshake
}

// Read implements [net.Conn].
func (c *handshakeConn) Read(b []byte) (int, error) {
	if c.slots != nil {
		<-c.slots
		defer func() { c.slots <- struct{}{} }()
	}
	return c.Conn.Read(b)
}

// Write implements [net.Conn].
func (c *handshakeConn) Write(b []byte) (int, error) {
	if c.slots != nil {
		<-c.slots
		defer func() { c.slots <- struct{}{} }()
	}
	return c.Conn.Write(b)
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
	return readFrame(w.conn, limit)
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

// refuseFor sends a refusal for err: a policy refusal if err is a RefusedError, the code of ErrIDTaken or of an
// AliveError, and refusedFailed otherwise.
func (w *wire) refuseFor(err error) {
	r := refusal{Code: refusedFailed, Text: err.Error()}
	var refused *RefusedError
	var alive *AliveError
	switch {
	case errors.As(err, &refused) && refused.code == refusedApproval:
		r = refusal{Code: refusedApproval, Hint: refused.Hint}
	case errors.As(err, &refused):
		r = refusal{Code: refusedPolicy, Text: refused.Reason, Hint: refused.Hint}
	case errors.As(err, &alive):
		r = refusal{Code: refusedAlive, Text: alive.Name}
	case errors.Is(err, ErrIDTaken):
		r = refusal{Code: refusedIDTaken}
	}
	r.Text = clipText(r.Text, maxReason)
	r.Hint = clipText(r.Hint, maxReason)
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
