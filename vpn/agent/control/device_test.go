package control

import (
	"reflect"
	"strings"
	"testing"

	"github.com/fxamacker/cbor/v2"
)

var sampleKey = EnrolKey{Cluster: [8]byte{1}, Pin: Pin{2}, Secret: "harmless", Addresses: []string{"vpn.example.org:51820", "[2001:db8::1]:443"}}

func TestEnrolKeyText(t *testing.T) {
	text := sampleKey.Text()
	if got, err := ParseEnrolKey(" " + strings.ToUpper(text[:40]) + "\r\n" + text[40:] + "\n"); err != nil || !reflect.DeepEqual(got, sampleKey) {
		t.Errorf("%+v, %v", got, err)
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
	answer, _ := DeviceAnswer{State: DevicePending, Name: "kiosk"}.encode()
	f.Add(request)
	f.Add(answer)
	f.Add([]byte(sampleKey.Text()))
	f.Fuzz(func(t *testing.T, b []byte) {
		if r, ok := parseDeviceRequest(b); ok && r.Enrol != nil && (r.Enrol.PresharedKey == [32]byte{} || !printable(r.Enrol.Report.Hostname, maxReportField)) {
			t.Errorf("accepted %+v", r.Enrol)
		}
		if a, err := parseDeviceAnswer(b); err == nil && a.State == DeviceActive && a.Config.Validate() != nil {
			t.Errorf("accepted %+v", a)
		}
		if k, err := ParseEnrolKey(string(b)); err == nil && (k.Secret == "" || len(k.Addresses) == 0) {
			t.Errorf("accepted %+v", k)
		}
	})
}

func TestEnrolmentProvesThePrivateKey(t *testing.T) {
	cluster, key := [32]byte{1: 1}, sampleKey
	key.WireGuard = NewDeviceRequest(cluster, [32]byte{}, nil, Report{}).PublicKey
	for name, change := range map[string]func(*DeviceRequest){
		"":                      func(*DeviceRequest) {},
		"another public key":    func(r *DeviceRequest) { r.PublicKey = key.WireGuard },
		"another encoding":      func(r *DeviceRequest) { r.PublicKey[31] |= 0x80 },
		"another preshared key": func(r *DeviceRequest) { r.Enrol.PresharedKey[0]++ },
		"another enrol key":     func(r *DeviceRequest) { r.Enrol.Secret += "x" },
		"a key of low order":    func(r *DeviceRequest) { r.PublicKey, r.Enrol.KeyProof = [32]byte{}, [32]byte{} },
	} {
		r := NewDeviceRequest([32]byte{1: 2}, [32]byte{3}, &key, Report{})
		if change(&r); r.ProvesPrivateKey(cluster) != (name == "") {
			t.Errorf("wrong result with %q", name)
		}
	}
}
