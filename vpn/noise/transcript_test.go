package noise

import (
	"bytes"
	"encoding/hex"
	"os"
	"strings"
	"testing"
)

// A transcript has the keys and messages of one handshake between two devices of wireguard-go, by name.
type transcript map[string][]byte

func readTranscript(t *testing.T) transcript {
	t.Helper()
	text, err := os.ReadFile("testdata/transcript.txt")
	if err != nil {
		t.Fatal(err)
	}
	values := transcript{}
	for line := range strings.Lines(string(text)) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		if values[name], err = hex.DecodeString(value); err != nil {
			t.Fatalf("decode %s: %v", name, err)
		}
	}
	return values
}

// pair returns both sides with the transcript's keys. The device is the initiator.
func (tr transcript) pair(t *testing.T) *pair {
	return pairOf(t, Key(tr["initiator-static"]), Key(tr["responder-static"]), Key(tr["preshared"]))
}

// initiatorKeys returns the result of the handshake at the initiator.
func (tr transcript) initiatorKeys() Keys {
	return Keys{
		Send:    Key(tr["initiator-send"]),
		Receive: Key(tr["initiator-receive"]),
		Local:   le.Uint32(tr["initiation"][4:]),
		Remote:  le.Uint32(tr["response"][4:]),
	}
}

// wantBytes checks that we have computed the transcript's value of that name.
func (tr transcript) wantBytes(t *testing.T, name string, got []byte) {
	t.Helper()
	if !bytes.Equal(got, tr[name]) {
		t.Errorf("%s:\n got %x\nwant %x", name, got, tr[name])
	}
}

// With the same keys, our initiator sends the same bytes as wireguard-go, and derives the same session keys.
func TestTranscriptAsInitiator(t *testing.T) {
	tr := readTranscript(t)
	p := tr.pair(t)
	want := tr.initiatorKeys()

	out := Outgoing{Local: want.Local, ephemeral: newPrivateKey(Key(tr["initiator-ephemeral"]), useCIRCL)}
	initiation, err := p.device.initiate(&out, p.toGateway, &p.secret, Timestamp(tr["timestamp"]))
	if err != nil {
		t.Fatal(err)
	}
	mac1 := p.toGateway.PutMAC1(initiation[:])
	tr.wantBytes(t, "initiation", initiation[:])

	if _, err := p.toGateway.OpenCookie(tr["cookie-reply"], &MAC{}); err != ErrForged {
		t.Errorf("OpenCookie with the mac1 of another message = %v, want ErrForged", err)
	}
	cookie, err := p.toGateway.OpenCookie(tr["cookie-reply"], &mac1)
	if err != nil {
		t.Fatal(err)
	}
	PutMAC2(initiation[:], &cookie)
	tr.wantBytes(t, "initiation-with-mac2", initiation[:])

	if !p.device.CheckMAC1(tr["response"]) {
		t.Error("CheckMAC1 refuses the response")
	}
	if got, err := p.device.Finish(out, &p.psk, tr["response"]); err != nil || got != want {
		t.Errorf("Finish = %x, %v; want %x", got, err, want)
	}
}

// With the same keys, our responder sends the same bytes as wireguard-go, and derives the same session keys.
func TestTranscriptAsResponder(t *testing.T) {
	tr := readTranscript(t)
	p := tr.pair(t)
	want := mirrored(tr.initiatorKeys())

	if !p.gateway.CheckMAC1(tr["initiation"]) {
		t.Error("CheckMAC1 refuses the initiation")
	}
	in, err := p.authenticate(tr["initiation"])
	if err != nil {
		t.Fatal(err)
	}
	if in.Device != p.device.Public {
		t.Errorf("the initiation names %x, want %x", in.Device, p.device.Public)
	}
	tr.wantBytes(t, "timestamp", in.Timestamp[:])

	ephemeral := newPrivateKey(Key(tr["responder-ephemeral"]), useCIRCL)
	response, got, err := in.respond(&ephemeral, &p.psk, want.Local)
	if err != nil || got != want {
		t.Errorf("respond = %x, %v; want %x", got, err, want)
	}
	p.toDevice.PutMAC1(response[:])
	tr.wantBytes(t, "response", response[:])
}
