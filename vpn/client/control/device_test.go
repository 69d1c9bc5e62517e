package control

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"reflect"
	"strings"
	"testing"

	"github.com/fxamacker/cbor/v2"
)

var sampleKey = EnrolKey{Cluster: [8]byte{1}, Pin: Pin{2}, Secret: "harmless", Addresses: []string{"vpn.example.org:51820", "[2001:db8::1]:443"}}

func TestEnrolKeyText(t *testing.T) {
	text := sampleKey.Text()
	if got, err := ParseEnrolKey(" " + strings.ToUpper(text[:40]) + "\r\n" + text[40:] + "\n"); err != nil || !reflect.DeepEqual(got, sampleKey) {
		t.Errorf("ParseEnrolKey with upper case and white space = %+v, %v; want %+v", got, err, sampleKey)
	}
	for i := range len(text) - 1 { // the last character has bits that mean nothing
		other := "a"
		if text[i] == 'a' {
			other = "b"
		}
		for _, mistyped := range []string{text[:i], text[:i] + other + text[i+1:], text[:i] + text[i+1:]} {
			if got, err := ParseEnrolKey(mistyped); err == nil && !reflect.DeepEqual(got, sampleKey) {
				t.Errorf("a mistake at %d gives another key", i)
			}
		}
	}
	if _, err := ParseEnrolKey(EnrolKey{Secret: "s", Addresses: []string{"a\x1b:1"}}.Text()); err == nil {
		t.Error("an address with a control character was accepted")
	}
}

func FuzzDeviceMessages(f *testing.F) {
	request, _ := cbor.Marshal(DeviceRequest{Proof: Proof([32]byte{}, [32]byte{1}), Enrol: &EnrolRequest{Secret: "s", PresharedKey: [32]byte{1}}})
	answer, _ := DeviceAnswer{State: DevicePending, Name: "kiosk"}.encode(ChainID{})
	f.Add(request)
	f.Add(answer.bytes())
	f.Add([]byte(sampleKey.Text()))
	f.Fuzz(func(t *testing.T, b []byte) {
		if r, ok := parseDeviceRequest(b); ok && r.Enrol != nil && (r.Enrol.PresharedKey == [32]byte{} || !isText(r.Enrol.Report.Hostname, maxReportField)) {
			t.Errorf("parseDeviceRequest accepts %+v, want a preshared key and a printable host name", r.Enrol)
		}
		if a, err := parseDeviceAnswer(b, []byte("chain")); err == nil && a.State == DeviceActive && a.Config.Validate() != nil {
			t.Errorf("parseDeviceAnswer accepts the invalid configuration in %+v", a)
		}
		if r, ok := parseDeviceRequest(b); ok && r.Enrol != nil && r.Enrol.Identity != nil && r.provesIdentity([32]byte{}) {
			t.Errorf("provesIdentity accepts the forged %+v", r.Enrol.Identity)
		}
		if _, ok := (KeySource{EpochIDs: EpochIndex{{}: {1}}}).answer(b, [32]byte{}); ok {
			t.Error("a key request without a valid proof is answered")
		}
		if k, err := parseKeys(b, [32]byte{}, nil); err == nil {
			t.Errorf("parseKeys accepts %+v without a valid proof", k)
		}
		if k, err := ParseEnrolKey(string(b)); err == nil && (k.Secret == "" || len(k.Addresses) == 0) {
			t.Errorf("ParseEnrolKey accepts %+v, want a secret and an address", k)
		}
	})
}

func TestEnrolmentProvesThePrivateKey(t *testing.T) {
	cluster := [32]byte{1: 1}
	key := sampleKey
	key.WireGuard = NewDeviceRequest(cluster, [32]byte{}, nil, Report{}).PublicKey
	for name, change := range map[string]func(*DeviceRequest){
		"unchanged":             func(*DeviceRequest) {},
		"another public key":    func(r *DeviceRequest) { r.PublicKey = key.WireGuard },
		"another encoding":      func(r *DeviceRequest) { r.PublicKey[31] |= 0x80 },
		"another preshared key": func(r *DeviceRequest) { r.Enrol.PresharedKey[0]++ },
		"another enrol key":     func(r *DeviceRequest) { r.Enrol.Secret += "x" },
		"a key of low order":    func(r *DeviceRequest) { r.PublicKey, r.Enrol.KeyProof = [32]byte{}, [32]byte{} },
	} {
		r := NewDeviceRequest([32]byte{1: 2}, [32]byte{3}, &key, Report{})
		change(&r)
		if got, want := r.ProvesPrivateKey(cluster), name == "unchanged"; got != want {
			t.Errorf("%s: ProvesPrivateKey = %t, want %t", name, got, want)
		}
	}
}

func TestIdentityIsBoundToRequestAndConnection(t *testing.T) {
	signer, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	public, _ := signer.PublicKey.Bytes()
	for name, change := range map[string]func(r *DeviceRequest, binding *[32]byte){
		"unchanged":             func(*DeviceRequest, *[32]byte) {},
		"another connection":    func(_ *DeviceRequest, binding *[32]byte) { binding[0]++ },
		"another public key":    func(r *DeviceRequest, _ *[32]byte) { r.PublicKey[0]++ },
		"another preshared key": func(r *DeviceRequest, _ *[32]byte) { r.Enrol.PresharedKey[0]++ },
		"an unknown source":     func(r *DeviceRequest, _ *[32]byte) { r.Enrol.Identity.Source = "other" },
		"no signature":          func(r *DeviceRequest, _ *[32]byte) { r.Enrol.Identity.Signature = nil },
	} {
		r := NewDeviceRequest([32]byte{1: 2}, [32]byte{3}, &sampleKey, Report{})
		binding := [32]byte{4}
		digest := r.IdentityDigest(binding)
		signature, _ := ecdsa.SignASN1(rand.Reader, signer, digest[:])
		r.Enrol.Identity = &Identity{IdentityTPM, public, signature}
		change(&r, &binding)
		if got, want := r.provesIdentity(binding), name == "unchanged"; got != want {
			t.Errorf("%s: provesIdentity = %t, want %t", name, got, want)
		}
	}
	if (&Identity{Source: IdentityTPM, PublicKey: public}).ID() == (&Identity{Source: IdentityMachine, PublicKey: public}).ID() {
		t.Error("a machine's identifiers can pass for a TPM")
	}
}

func TestKeyRequest(t *testing.T) {
	private := [32]byte{1: 1}
	ephemeral := [32]byte{1: 2}
	epoch := [32]byte{3}
	binding := [32]byte{4}
	source := KeySource{Keys{[]byte("chain"), ChainIDOf([]byte("chain")), publicKeyOf(private), Pin{5}}, private, EpochIndex{}}
	source.EpochIDs.Add([32]byte{9})
	source.EpochIDs.Add(epoch)
	hint := hintOf(epoch)
	ask := func(s KeySource, proof [32]byte) ([]byte, bool) {
		request, _ := cbor.Marshal(keysRequest{publicKeyOf(ephemeral), proof, ChainID{}, hint})
		body, ok := s.answer(request, binding)
		if ok && &body.suffix[0] != &s.Epochs[0] {
			t.Error("the answer has its own copy of the chain")
		}
		return body.bytes(), ok
	}
	answer, _ := ask(source, epochProof(epoch, binding))
	if keys, err := parseKeys(answer, ephemeral, nil); err != nil || !reflect.DeepEqual(keys, source.Keys) {
		t.Errorf("parseKeys = %+v, %v; want %+v", keys, err, source.Keys)
	}

	// The gateway answers only a proof of a known epoch, made for this connection.
	for name, proof := range map[string][32]byte{"a stranger": epochProof([32]byte{8}, binding), "a relay": epochProof(epoch, [32]byte{8})} {
		if _, ok := ask(source, proof); ok {
			t.Errorf("%s gets the chain", name)
		}
	}
	hint = hintOf([32]byte{8})
	for _, id := range [][32]byte{{}, {8}, epoch} {
		if _, ok := ask(source, epochProof(id, binding)); ok {
			t.Errorf("an unknown hint is answered with a proof of %x", id)
		}
	}

	// The client accepts only a pin that the holder of the cluster's key has named.
	hint = hintOf(epoch)
	var forged keysAnswer
	suffix, _ := decoder.UnmarshalFirst(answer, &forged)
	forged.Pin[0]++
	otherPin, _ := cbor.Marshal(forged)
	source.Private[1]++
	otherKey, _ := ask(source, epochProof(epoch, binding))
	for _, answer := range [][]byte{append(otherPin, suffix...), otherKey} {
		if keys, err := parseKeys(answer, ephemeral, nil); err == nil {
			t.Errorf("parseKeys accepts the forged %+v", keys)
		}
	}
}
