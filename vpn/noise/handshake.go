// Package noise is WireGuard's handshake, Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s, with its MACs and cookies. The sources
// are J. A. Donenfeld, "WireGuard: Next Generation Kernel Network Tunnel" (the whitepaper), §5.4, and T. Perrin, "The
// Noise Protocol Framework", revision 34. The package has no locks, no clock and no I/O.
//
//	initiator                                responder
//	Identity.Initiate ──── initiation ────►  Identity.OpenInitiation, Incoming.OpenTimestamp
//	Identity.Finish   ◄──── response ──────  Incoming.Respond
//
// Private keys, shared secrets and the state of a handshake cannot be read from outside. Only two kinds of secret leave
// the package: the session's [Keys], and the chaining key in the result of [Incoming.Opened].
//
// The caller checks each message's type, length and mac1 first; a message that is too short causes a panic. The caller
// also refuses replays, by comparing timestamps. docs/design/trust.md is the guide for a review.
package noise

import (
	"encoding/binary"
	"errors"
	"slices"
)

// Key is an X25519 key, a preshared key or a session key.
type Key = [32]byte

// Timestamp is the TAI64N label in an initiation. This package does not interpret it.
type Timestamp = [12]byte

// Message types and sizes in bytes (whitepaper §5.4). Integers are little endian. The numbers are offsets.
//
//	initiation    0 type │ 4 sender │ 8 ephemeral │ 40 static+tag │ 88 timestamp+tag │ 116 mac1 │ 132 mac2
//	response      0 type │ 4 sender │ 8 receiver │ 12 ephemeral │ 44 empty+tag │ 60 mac1 │ 76 mac2
//	cookie reply  0 type │ 4 receiver │ 8 nonce │ 32 cookie+tag
const (
	TypeInitiation  = 1
	TypeResponse    = 2
	TypeCookieReply = 3

	InitiationSize  = 148
	ResponseSize    = 92
	CookieReplySize = 64
	MACSize         = 16
)

var le = binary.LittleEndian

// ErrForged means that a handshake message was changed, or was made with other keys.
var ErrForged = errors.New("handshake message does not authenticate")

// Identity is a static key of ours with the values derived from it. It is immutable.
type Identity struct {
	Public  Key
	private privateKey
	mac1Key Key // for messages to us
}

// NewIdentity returns the identity with the given private key, or an error if the key is zero. It costs one X25519.
func NewIdentity(private Key) (*Identity, error) {
	if private == (Key{}) {
		return nil, errors.New("private key is zero")
	}
	k := newPrivateKey(private, useCIRCL)
	return &Identity{Public: k.public, private: k, mac1Key: DeriveKey(labelMAC1, k.public)}, nil
}

// Remote is the other side's static public key with the values derived from it. It is immutable.
type Remote struct {
	Key       Key
	mac1Key   Key // for messages to the other side
	cookieKey Key // for cookie replies from the other side
}

// NewRemote returns the Remote with the given public key.
func NewRemote(public Key) *Remote {
	return &Remote{Key: public, mac1Key: DeriveKey(labelMAC1, public), cookieKey: DeriveKey(labelCookie, public)}
}

// Secret is the static shared secret of an Identity and a Remote. Callers keep it to save one X25519 in each handshake.
// The zero value is no secret.
type Secret struct{ bytes [32]byte }

// IsZero reports whether s has not been computed, or was erased.
func (s *Secret) IsZero() bool { return *s == Secret{} }

// Erase overwrites s.
func (s *Secret) Erase() { clear(s.bytes[:]) }

// Shared computes the static shared secret. The error is ErrLowOrder. It costs one X25519.
func (id *Identity) Shared(r *Remote) (secret Secret, err error) {
	secret.bytes, err = id.private.dh(r.Key)
	return secret, err
}

// Keys is the result of a handshake, as one side sees it.
type Keys struct {
	Send, Receive Key
	Local, Remote uint32 // receiver indices: of this side and of the other side
}

// Outgoing is the state of an initiation of ours that waits for its response.
type Outgoing struct {
	Local     uint32 // the initiation's sender index
	state     symmetric
	ephemeral privateKey
}

// Erase overwrites the secrets in out.
func (out *Outgoing) Erase() {
	out.state.erase()
	out.ephemeral.erase()
}

// Initiate creates an initiation to r with the sender index local, and without MACs (whitepaper §5.4.2). It stores the
// handshake's state in out. The error is ErrLowOrder. It costs two X25519 operations.
func (id *Identity) Initiate(
	out *Outgoing, r *Remote, static *Secret, local uint32, ts Timestamp,
) ([InitiationSize]byte, error) {
	*out = Outgoing{Local: local, ephemeral: newEphemeral()}
	return id.initiate(out, r, static, ts)
}

// initiate is Initiate with the index and the ephemeral key in out.
func (id *Identity) initiate(out *Outgoing, r *Remote, static *Secret, ts Timestamp) (m [InitiationSize]byte, err error) {
	le.PutUint32(m[:], TypeInitiation)
	le.PutUint32(m[4:], out.Local)
	copy(m[8:40], out.ephemeral.public[:])
	out.state = newSymmetric(r.Key)
	out.state.mixHash(m[8:40])
	out.state.mixKey(m[8:40])
	secret, err := out.ephemeral.dh(r.Key)
	if err != nil {
		return m, err
	}
	key := out.state.mixDH(secret[:])
	clear(secret[:])
	out.state.seal(&key, m[40:40], id.Public[:])
	key = out.state.mixDH(static.bytes[:])
	out.state.seal(&key, m[88:88], ts[:])
	return m, nil
}

// Incoming is a received initiation whose static key field has been decrypted. A copy can respond independently.
type Incoming struct {
	// Device is the static key that the initiation names. Anybody can name any key: the initiator is authenticated
	// only when OpenTimestamp has succeeded.
	Device    Key
	Timestamp Timestamp // zero until OpenTimestamp has succeeded

	state           symmetric
	ephemeral       Key
	sender          uint32
	sealedTimestamp [28]byte
}

// OpenInitiation decrypts the initiator's static key in the initiation m. The error is ErrForged or ErrLowOrder. It
// costs one X25519.
func (id *Identity) OpenInitiation(m []byte) (*Incoming, error) {
	in := &Incoming{
		state:           newSymmetric(id.Public),
		ephemeral:       Key(m[8:40]),
		sender:          le.Uint32(m[4:]),
		sealedTimestamp: [28]byte(m[88:116]),
	}
	in.state.mixHash(m[8:40])
	in.state.mixKey(m[8:40])
	secret, err := id.private.dh(in.ephemeral)
	if err != nil {
		return nil, err
	}
	key := in.state.mixDH(secret[:])
	clear(secret[:])
	if !in.state.open(&key, in.Device[:], m[40:88]) {
		return nil, ErrForged
	}
	return in, nil
}

// OpenTimestamp authenticates the initiator with the static shared secret, and sets and returns in.Timestamp. The error
// is ErrForged. It may be called once.
func (in *Incoming) OpenTimestamp(static *Secret) (ts Timestamp, err error) {
	key := in.state.mixDH(static.bytes[:])
	if !in.state.open(&key, ts[:], in.sealedTimestamp[:]) {
		return Timestamp{}, ErrForged
	}
	in.Timestamp = ts
	return ts, nil
}

// Respond creates the response with the sender index local, and without MACs (whitepaper §5.4.3). Call it only after
// OpenTimestamp has succeeded. It consumes the state in in. The error is ErrLowOrder. It costs three X25519 operations.
func (in *Incoming) Respond(psk *Key, local uint32) ([ResponseSize]byte, Keys, error) {
	ephemeral := newEphemeral()
	defer ephemeral.erase()
	return in.respond(&ephemeral, psk, local)
}

// respond is Respond with a given ephemeral key.
func (in *Incoming) respond(ephemeral *privateKey, psk *Key, local uint32) (m [ResponseSize]byte, k Keys, err error) {
	le.PutUint32(m[:], TypeResponse)
	le.PutUint32(m[4:], local)
	le.PutUint32(m[8:], in.sender)
	copy(m[12:44], ephemeral.public[:])
	in.state.mixHash(m[12:44])
	in.state.mixKey(m[12:44])
	for _, public := range []Key{in.ephemeral, in.Device} {
		secret, err := ephemeral.dh(public)
		if err != nil {
			return m, k, err
		}
		in.state.mixKey(secret[:])
		clear(secret[:])
	}
	key := in.state.mixPSK(psk)
	in.state.seal(&key, m[44:44], nil)
	k = Keys{Local: local, Remote: in.sender}
	k.Receive, k.Send = in.state.split()
	return m, k, nil
}

// Finish authenticates the response m to the initiation out, and derives the keys. out is passed by value, so that a
// forged response cannot consume the state. The error is ErrForged or ErrLowOrder. It costs two X25519 operations.
func (id *Identity) Finish(out Outgoing, psk *Key, m []byte) (k Keys, err error) {
	defer out.Erase()
	out.state.mixHash(m[12:44])
	out.state.mixKey(m[12:44])
	for _, private := range []*privateKey{&out.ephemeral, &id.private} {
		secret, err := private.dh(Key(m[12:44]))
		if err != nil {
			return k, err
		}
		out.state.mixKey(secret[:])
		clear(secret[:])
	}
	key := out.state.mixPSK(psk)
	if !out.state.open(&key, nil, m[44:60]) {
		return k, ErrForged
	}
	k = Keys{Local: out.Local, Remote: le.Uint32(m[4:])}
	k.Send, k.Receive = out.state.split()
	return k, nil
}

// OpenedInitiationSize is the length of an opened initiation, which is not part of WireGuard. An opened initiation is
// the initiation as received (148 bytes), followed by the result of authenticating it: the chaining key (32), the
// transcript hash (32) and the timestamp (12). With these, another gateway can respond without repeating two X25519
// operations. The chaining key is secret, although the session keys also depend on an ephemeral key that the responder
// has yet to create.
const OpenedInitiationSize = InitiationSize + 32 + 32 + len(Timestamp{})

// Opened returns the opened form of m, which is the authenticated initiation that in was made from. The caller owns the
// result, and should erase it.
func (in *Incoming) Opened(m []byte) []byte {
	return slices.Concat(m, in.state.chain[:], in.state.hash[:], in.Timestamp[:])
}

// ParseOpened reverses [Incoming.Opened] for an initiation of the given device. It returns nil if b is malformed. It
// authenticates nothing, so b must come from a trusted source.
func ParseOpened(device Key, b []byte) *Incoming {
	if len(b) != OpenedInitiationSize || le.Uint32(b) != TypeInitiation {
		return nil
	}
	result := b[InitiationSize:]
	return &Incoming{
		Device:    device,
		Timestamp: Timestamp(result[64:]),
		state:     symmetric{chain: [32]byte(result), hash: [32]byte(result[32:])},
		ephemeral: Key(b[8:40]),
		sender:    le.Uint32(b[4:]),
	}
}
