package control

import (
	"bufio"
	"bytes"
	"context"
	"crypto/ecdh"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"

	"github.com/fxamacker/cbor/v2"
)

// A device request travels outside the tunnel, over TLS to a gateway's device port. It enrols a device, or tells a device
// that gets no handshake why. Repeating it changes nothing.

// DevicePattern is the route of DeviceHandler, for an [http.ServeMux].
const DevicePattern = http.MethodPost + " " + devicePath

const (
	devicePath       = "/v1/device"
	maxDeviceRequest = 1 << 10                // bytes
	maxDeviceAnswer  = maxConfigSize + 16<<10 // bytes, with the HTTP header
)

// DeviceRequest asks for the state of a device.
type DeviceRequest struct {
	PublicKey [32]byte      `cbor:"1,keyasint"`
	Proof     [32]byte      `cbor:"2,keyasint"`           // see Proof
	Enrol     *EnrolRequest `cbor:"3,keyasint,omitempty"` // adds the device if the cluster lacks it; nil: only ask
}

// EnrolRequest is what a gateway needs to add a device.
type EnrolRequest struct {
	Secret string `cbor:"1,keyasint"` // of the enrol key
	// PresharedKey is chosen by the client, so that it is the same in a repeated request. The hybrid key exchange of the
	// connection protects it.
	PresharedKey [32]byte `cbor:"2,keyasint"`
	Report       Report   `cbor:"3,keyasint"`
	// KeyProof shows that the sender has the device's private key. Without it the holder of an enrol key could replace a device
	// at a gateway that has not heard of that device.
	KeyProof [32]byte `cbor:"4,keyasint"`
}

// NewDeviceRequest returns the request of the device with these keys. Unless key is nil, the request also enrols the device.
func NewDeviceRequest(privateKey, presharedKey [32]byte, key *EnrolKey, report Report) DeviceRequest {
	private, _ := ecdh.X25519().NewPrivateKey(privateKey[:]) // any 32 bytes are a key
	public := [32]byte(private.PublicKey().Bytes())
	r := DeviceRequest{PublicKey: public, Proof: Proof(public, presharedKey)}
	if key != nil {
		r.Enrol = &EnrolRequest{Secret: key.Secret, PresharedKey: presharedKey, Report: report}
		r.Enrol.KeyProof, _ = r.keyProof(privateKey, key.WireGuard) // no cluster has a key of low order
	}
	return r
}

// ProvesPrivateKey reports whether the sender of an enrolment has the private key of r.PublicKey. clusterKey is the private
// key that belongs to EnrolKey.WireGuard. r.Enrol must not be nil.
func (r DeviceRequest) ProvesPrivateKey(clusterKey [32]byte) bool {
	want, ok := r.keyProof(clusterKey, r.PublicKey)
	return ok && hmac.Equal(want[:], r.Enrol.KeyProof[:])
}

// keyProof returns an HMAC of the enrolment under the X25519 secret that the device and the cluster share. It returns false
// for a public key of low order, with which anybody knows that secret (RFC 7748, section 6.1).
func (r DeviceRequest) keyProof(privateKey, publicKey [32]byte) ([32]byte, bool) {
	private, _ := ecdh.X25519().NewPrivateKey(privateKey[:]) // any 32 bytes are a key
	public, _ := ecdh.X25519().NewPublicKey(publicKey[:])
	shared, err := private.ECDH(public)
	if err != nil {
		return [32]byte{}, false
	}
	mac := hmac.New(sha256.New, shared)
	mac.Write(slices.Concat([]byte("gatemesh enrolment v1"), r.PublicKey[:], r.Enrol.PresharedKey[:], []byte(r.Enrol.Secret)))
	return [32]byte(mac.Sum(nil)), true
}

// Proof shows that the sender of a request has a device's preshared key, without disclosing that key.
func Proof(publicKey, presharedKey [32]byte) [32]byte {
	mac := hmac.New(sha256.New, presharedKey[:])
	mac.Write([]byte("gatemesh device request v1"))
	mac.Write(publicKey[:])
	return [32]byte(mac.Sum(nil))
}

// DeviceState is a gateway's verdict on a DeviceRequest.
type DeviceState string

// States of a device that the cluster has.
const (
	DeviceActive   DeviceState = "active"
	DevicePending  DeviceState = "pending" // it awaits approval
	DeviceDisabled DeviceState = "disabled"
	DeviceExpired  DeviceState = "expired"
)

// Refusals.
const (
	DeviceUnknown      DeviceState = "unknown"     // there is no such device, or the proof is wrong
	DeviceRefused      DeviceState = "refused"     // the enrol key is valid, but the cluster's rules forbid the device
	KeyUnknown         DeviceState = "key unknown" // revoked, or not replicated to this gateway yet
	KeyEnded           DeviceState = "key ended"   // by an eviction, with its maker, or with its WireGuard key
	KeyExpired         DeviceState = "key expired"
	KeyUsedUp          DeviceState = "key used up"
	GatewayUnavailable DeviceState = "unavailable" // another gateway, or a later request, may succeed
)

// Exists reports whether the cluster has the device.
func (s DeviceState) Exists() bool {
	return s == DeviceActive || s == DevicePending || s == DeviceDisabled || s == DeviceExpired
}

// DeviceAnswer answers a DeviceRequest. Its texts are safe to print.
type DeviceAnswer struct {
	State     DeviceState `cbor:"1,keyasint"`
	Name      string      `cbor:"2,keyasint,omitempty"` // of the device, if it exists
	Ephemeral bool        `cbor:"3,keyasint,omitempty"` // the cluster removes the device some time after its last session
	Config    Config      `cbor:"-"`                    // only for DeviceActive
}

// wireAnswer carries the configuration in the encoding of the tunnel's protocol, so that its version is the same.
type wireAnswer struct {
	DeviceAnswer
	Encoded []byte `cbor:"4,keyasint,omitempty"`
}

func (a DeviceAnswer) encode() ([]byte, error) {
	w := wireAnswer{DeviceAnswer: a}
	if a.State == DeviceActive {
		config, err := Encode(a.Config)
		if err != nil {
			return nil, err
		}
		w.Encoded = config.data
	}
	return cbor.Marshal(w)
}

func parseDeviceAnswer(b []byte) (_ DeviceAnswer, err error) {
	var w wireAnswer
	if decoder.Unmarshal(b, &w) != nil || !printable(string(w.State), maxReportField) || !printable(w.Name, maxName) {
		return DeviceAnswer{}, errors.New("the answer is malformed")
	}
	if w.State == DeviceActive {
		w.Config, err = Encoded{versionOf(w.Encoded), w.Encoded}.decode()
	}
	return w.DeviceAnswer, err
}

// parseDeviceRequest returns a request whose report is safe to print, and whose preshared key matches the proof.
func parseDeviceRequest(b []byte) (r DeviceRequest, ok bool) {
	if decoder.Unmarshal(b, &r) != nil {
		return r, false
	}
	if r.Enrol == nil {
		return r, true
	}
	r.Enrol.Report, ok = parseReport(r.Enrol.Report.encode())
	return r, ok && r.Enrol.PresharedKey != [32]byte{} && r.Proof == Proof(r.PublicKey, r.Enrol.PresharedKey)
}

// DeviceHandler serves device requests with answer, which also gets the sender's address. It refuses connections without
// the hybrid key exchange.
func DeviceHandler(answer func(ctx context.Context, from string, r DeviceRequest) DeviceAnswer) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS == nil || r.TLS.CurveID != tls.X25519MLKEM768 {
			http.Error(w, "this request needs the key exchange X25519MLKEM768", http.StatusForbidden)
			return
		}
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxDeviceRequest))
		request, ok := parseDeviceRequest(body)
		if err != nil || !ok {
			http.Error(w, "malformed request", http.StatusBadRequest)
			return
		}
		if body, err = answer(r.Context(), r.RemoteAddr, request).encode(); err != nil { // as while the device has no address
			http.Error(w, "the device has no valid configuration", http.StatusServiceUnavailable)
			return
		}
		w.Header().Set("Content-Type", "application/cbor")
		_, _ = w.Write(body) // the client went away
	})
}

// AskDevice sends a request over a connection to a device port, which it uses up, and returns the answer.
func AskDevice(conn io.ReadWriter, r DeviceRequest) (DeviceAnswer, error) {
	if r.Enrol != nil { // bounds the report
		enrol := *r.Enrol
		enrol.Report, _ = parseReport(enrol.Report.encode())
		r.Enrol = &enrol
	}
	body, _ := cbor.Marshal(r) // these types cannot fail
	request, err := http.NewRequest(http.MethodPost, "https://gatemesh"+devicePath, bytes.NewReader(body))
	if err != nil {
		return DeviceAnswer{}, err
	}
	request.Close = true
	if err := request.Write(conn); err != nil {
		return DeviceAnswer{}, fmt.Errorf("send the request: %w", err)
	}
	response, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, maxDeviceAnswer)), request)
	if err != nil {
		return DeviceAnswer{}, fmt.Errorf("read the answer: %w", err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return DeviceAnswer{}, fmt.Errorf("the answer has the HTTP status %d", response.StatusCode)
	}
	if body, err = io.ReadAll(response.Body); err != nil {
		return DeviceAnswer{}, fmt.Errorf("read the answer: %w", err)
	}
	return parseDeviceAnswer(body)
}
