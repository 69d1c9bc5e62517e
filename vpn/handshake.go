package vpn

import (
	"errors"
	"time"
)

var errHandshake = errors.New("handshake message does not authenticate")

// identity is a static key of ours with the values derived from it.
type identity struct {
	privateKey
	mac1Key [32]byte // mac1 key for messages to us
}

func newIdentity(private Key) (*identity, error) {
	if private == (Key{}) {
		return nil, errors.New("private key is zero")
	}
	k := newPrivateKey(private, useCIRCL)
	return &identity{k, mac1Key(k.public)}, nil
}

// staticKey is a device's static key with the values derived from it.
type staticKey struct {
	key       Key
	mac1Key   [32]byte // mac1 key for messages to the device
	cookieKey [32]byte // key for cookie replies from the device
}

func newStaticKey(key Key) *staticKey {
	return &staticKey{key: key, mac1Key: mac1Key(key), cookieKey: hash([]byte(labelCookie), key[:])}
}

// shared computes the static shared secret. It costs one X25519.
func (id *identity) shared(r *staticKey) (secret [32]byte, err error) { return id.dh(r.key) }

// keys is the result of a handshake.
type keys struct {
	send, receive [32]byte
	local, remote uint32 // receiver indices: of the gateway and of the device
}

// incoming is a received initiation whose static key field has been decrypted. The device that it names is authenticated only
// when the timestamp decrypts too.
type incoming struct {
	symmetric
	device    Key
	ephemeral Key
	sender    uint32
	timestamp [28]byte  // sealed
	verified  Timestamp // after authentication; zero before
}

// openInitiation decrypts the device's key in an initiation with valid length, type and mac1. It costs one X25519.
func (id *identity) openInitiation(m []byte) (*incoming, error) {
	in := &incoming{symmetric: newSymmetric(id.public), ephemeral: Key(m[8:40]), sender: le.Uint32(m[4:]), timestamp: [28]byte(m[88:116])}
	in.mixHash(m[8:40])
	in.mixKey(m[8:40])
	secret, err := id.dh(in.ephemeral)
	if err != nil {
		return nil, err
	}
	key := in.mixDH(secret[:])
	clear(secret[:])
	if !in.open(&key, in.device[:], m[40:88]) {
		return nil, errHandshake
	}
	return in, nil
}

// openTimestamp authenticates the device with the static shared secret. It may be called once.
func (in *incoming) openTimestamp(static *[32]byte) (ts Timestamp, err error) {
	key := in.mixDH(static[:])
	if !in.open(&key, ts[:], in.timestamp[:]) {
		return Timestamp{}, errHandshake
	}
	return ts, nil
}

// respond creates the response, without MACs, and the keys. It consumes the state of in and costs three X25519 operations.
func (in *incoming) respond(device Key, psk *Key, local uint32) (m [responseSize]byte, k keys, err error) {
	ephemeral := newEphemeral()
	defer ephemeral.erase()
	le.PutUint32(m[:], typeResponse)
	le.PutUint32(m[4:], local)
	le.PutUint32(m[8:], in.sender)
	copy(m[12:44], ephemeral.public[:])
	in.mixHash(m[12:44])
	in.mixKey(m[12:44])
	for _, public := range []Key{in.ephemeral, device} {
		secret, err := ephemeral.dh(public)
		if err != nil {
			return m, k, err
		}
		in.mixKey(secret[:])
		clear(secret[:])
	}
	key := in.mixPSK(psk)
	in.seal(&key, m[44:44], nil)
	k = keys{local: local, remote: in.sender}
	k.receive, k.send = in.split()
	return m, k, nil
}

// outgoing is an initiation of ours that waits for its response.
type outgoing struct {
	symmetric
	ephemeral privateKey
	local     uint32
	created   time.Duration // since start
	identity  *identity
	other     *outgoing // the same initiation under another cluster key; nil: none
}

func (out *outgoing) erase() {
	out.symmetric.erase()
	out.ephemeral.erase()
}

// timedOut reports whether it is too late for a response. Usually a retransmission has replaced this initiation by then, but
// there is none if the device's own handshake was confirmed meanwhile. Without this limit, an attacker could hold back the
// response and complete the handshake at any time. An earlier response must be accepted, because the device relies on the new
// keys.
func (out *outgoing) timedOut(now time.Duration) bool {
	return now-out.created > RekeyTimeout+rekeyTimeoutJitter
}

// initiate creates an initiation, without MACs. It costs two X25519 operations.
func (id *identity) initiate(r *staticKey, secret *[32]byte, local uint32, ts Timestamp) (m [initiationSize]byte, out *outgoing, err error) {
	out = &outgoing{symmetric: newSymmetric(r.key), ephemeral: newEphemeral(), local: local, identity: id}
	le.PutUint32(m[:], typeInitiation)
	le.PutUint32(m[4:], local)
	copy(m[8:40], out.ephemeral.public[:])
	out.mixHash(m[8:40])
	out.mixKey(m[8:40])
	es, err := out.ephemeral.dh(r.key)
	if err != nil {
		return m, nil, err
	}
	key := out.mixDH(es[:])
	clear(es[:])
	out.seal(&key, m[40:40], id.public[:])
	key = out.mixDH(secret[:])
	out.seal(&key, m[88:88], ts[:])
	return m, out, nil
}

// finish authenticates a response with valid length, type and mac1, and derives the keys. out is passed by value, so that a
// forged response cannot consume the state. It costs two X25519 operations.
func (id *identity) finish(out outgoing, psk *Key, m []byte) (k keys, err error) {
	defer out.erase()
	out.mixHash(m[12:44])
	out.mixKey(m[12:44])
	for _, private := range []*privateKey{&out.ephemeral, &id.privateKey} {
		secret, err := private.dh(Key(m[12:44]))
		if err != nil {
			return k, err
		}
		out.mixKey(secret[:])
		clear(secret[:])
	}
	key := out.mixPSK(psk)
	if !out.open(&key, nil, m[44:60]) {
		return k, errHandshake
	}
	k = keys{local: out.local, remote: le.Uint32(m[4:])}
	k.send, k.receive = out.split()
	return k, nil
}
