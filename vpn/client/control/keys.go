package control

import (
	"crypto/ecdh"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/fxamacker/cbor/v2"
)

// A key request asks a device port for the cluster's current public keys. It needs no pin, so a client can send it
// after all keys that it knows have been retired. The server is therefore unauthenticated, and the request contains no
// secret and does not name the device. The answer authenticates itself: the signed chain vouches for the WireGuard key,
// and the WireGuard key for the pin.

// KeysPattern is the route of KeysHandler, for an [http.ServeMux].
const KeysPattern = http.MethodPost + " " + keysPath

const keysPath = "/v1/keys"

// Keys are the current public keys of a cluster.
type Keys struct {
	Epochs     []byte   `cbor:"-"`                   // the signed chain; see package epoch
	Chain      ChainID  `cbor:"5,keyasint,omitzero"` // of Epochs, which travel separately; see chain.go
	ClusterKey [32]byte `cbor:"2,keyasint"`
	Pin        Pin      `cbor:"3,keyasint"`
}

type keysRequest struct {
	Ephemeral [32]byte  `cbor:"1,keyasint"`          // an X25519 public key
	Proof     [32]byte  `cbor:"2,keyasint"`          // see epochProof
	Chain     ChainID   `cbor:"3,keyasint,omitzero"` // of the client's chain
	Epoch     epochHint `cbor:"4,keyasint"`          // the epoch of Proof
}

type keysAnswer struct {
	Keys
	Proof  [32]byte `cbor:"4,keyasint"`           // see Keys.proof
	Shared uint32   `cbor:"6,keyasint,omitempty"` // the bytes of Epochs that the client has; the rest follows the CBOR
}

// epochProof proves that the sender knows the ID of an epoch. The chain names the cluster's gateways, so strangers do
// not get it.
func epochProof(epoch, binding [32]byte) [32]byte {
	return authenticate(epoch[:], "gatemesh key request v1", binding[:])
}

// epochHint names an epoch without disclosing its ID. With it, a gateway checks one proof instead of one for each
// epoch.
type epochHint [16]byte

func hintOf(epoch [32]byte) epochHint {
	sum := authenticate(epoch[:], "gatemesh epoch hint v1")
	return epochHint(sum[:])
}

// EpochIndex finds the ID of the epoch that a key request names.
type EpochIndex map[epochHint][32]byte

// Add adds the ID of an epoch.
func (x EpochIndex) Add(epoch [32]byte) { x[hintOf(epoch)] = epoch }

// proof proves that the holder of the private WireGuard key has named the pin. One argument is that key or its public
// half, and the other belongs to the client's ephemeral key.
func (k Keys) proof(privateKey, publicKey [32]byte) ([32]byte, bool) {
	shared, ok := sharedSecret(privateKey, publicKey)
	return authenticate(shared, "gatemesh keys v1", k.ClusterKey[:], k.Pin[:]), ok
}

// KeySource is what a gateway needs to answer a key request.
type KeySource struct {
	Keys
	Private  [32]byte   // the private half of ClusterKey
	EpochIDs EpochIndex // of all epochs in the chain
}

// KeysHandler returns the handler for key requests. It calls source for each request.
func KeysHandler(source func() (KeySource, error)) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, binding, ok := readRequest(w, r)
		if !ok {
			return
		}
		s, err := source()
		if err != nil {
			http.Error(w, "the gateway has no keys yet", http.StatusServiceUnavailable)
			return
		}
		response, ok := s.answer(body, binding)
		if !ok {
			http.Error(w, "the request is not from a device of this cluster", http.StatusForbidden)
			return
		}
		response.write(w)
	})
}

func (s KeySource) answer(request []byte, binding [32]byte) (portAnswer, bool) {
	var r keysRequest
	if decoder.Unmarshal(request, &r) != nil {
		return portAnswer{}, false
	}
	id, known := s.EpochIDs[r.Epoch]
	if want := epochProof(id, binding); !known || !hmac.Equal(want[:], r.Proof[:]) {
		return portAnswer{}, false
	}
	proof, ok := s.proof(s.Private, r.Ephemeral)
	shared := s.Chain.sharedWith(s.Epochs, r.Chain)
	message, _ := cbor.Marshal(keysAnswer{s.Keys, proof, shared}) // these types cannot fail
	return portAnswer{message, s.Epochs[shared:]}, ok
}

// AskKeys sends a key request on a connection whose handshake is complete. The connection cannot be reused. The
// argument epoch is the ID of any epoch of the cluster. AskKeys checks that the pin comes from a holder of the returned
// ClusterKey. The caller must check that the chain vouches for that key. The parameter epochs and the error are as for
// AskDevice.
func AskKeys(conn *tls.Conn, epoch [32]byte, epochs []byte) (Keys, error) {
	binding, err := Binding(conn.ConnectionState())
	if err != nil {
		return Keys{}, err
	}
	var ephemeral [32]byte
	_, _ = rand.Read(ephemeral[:]) // never fails
	request := keysRequest{publicKeyOf(ephemeral), epochProof(epoch, binding), ChainIDOf(epochs), hintOf(epoch)}
	return exchange(conn, keysPath, request, func(body []byte) (Keys, error) {
		return parseKeys(body, ephemeral, epochs)
	})
}

func parseKeys(b []byte, ephemeral [32]byte, epochs []byte) (Keys, error) {
	var a keysAnswer
	suffix, err := decoder.UnmarshalFirst(b, &a)
	if err != nil {
		return Keys{}, errors.New("the answer is malformed")
	}
	if want, ok := a.proof(ephemeral, a.ClusterKey); !ok || !hmac.Equal(want[:], a.Proof[:]) {
		return Keys{}, errors.New("the server lacks the WireGuard key that it names")
	}
	a.Epochs, err = a.Chain.complete(epochs, a.Shared, suffix)
	return a.Keys, err
}

// Binding returns a value that is equal at both ends of a TLS connection, and differs for each connection (RFC 9266).
func Binding(s tls.ConnectionState) ([32]byte, error) {
	b, err := s.ExportKeyingMaterial("EXPORTER-Channel-Binding", nil, 32)
	if err != nil {
		return [32]byte{}, fmt.Errorf("export the channel binding: %w", err)
	}
	return [32]byte(b), nil
}

// authenticate returns the HMAC-SHA256 of a label and the parts. At most the last part may vary in length.
func authenticate(key []byte, label string, parts ...[]byte) [32]byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(label))
	mac.Write(slices.Concat(parts...))
	return [32]byte(mac.Sum(nil))
}

func publicKeyOf(privateKey [32]byte) [32]byte {
	private, _ := ecdh.X25519().NewPrivateKey(privateKey[:]) // any 32 bytes are a key
	return [32]byte(private.PublicKey().Bytes())
}

// sharedSecret returns the X25519 shared secret. It returns false for a low-order public key, whose shared secret is
// predictable (RFC 7748, section 6.1).
func sharedSecret(privateKey, publicKey [32]byte) ([]byte, bool) {
	private, _ := ecdh.X25519().NewPrivateKey(privateKey[:]) // any 32 bytes are a key
	public, _ := ecdh.X25519().NewPublicKey(publicKey[:])
	shared, err := private.ECDH(public)
	return shared, err == nil
}
