package noise

import (
	"bytes"
	"errors"
	"testing"
)

// The sender indices of the two sides.
const (
	deviceIndex  = 0x01020304
	gatewayIndex = 0x0a0b0c0d
)

// pair is both ends of a handshake that a device initiates to a gateway.
type pair struct {
	gateway, device *Identity
	toDevice        *Remote // the device as the gateway sees it
	toGateway       *Remote
	secret          Secret
	psk             Key
}

func randomKey() Key { return newEphemeral().scalar }

// newPair returns a pair with random keys.
func newPair(tb testing.TB) *pair { return pairOf(tb, randomKey(), randomKey(), randomKey()) }

// pairOf returns the pair with the given private keys and preshared key.
func pairOf(tb testing.TB, device, gateway, psk Key) *pair {
	tb.Helper()
	p := &pair{psk: psk}
	var err error
	if p.device, err = NewIdentity(device); err != nil {
		tb.Fatal(err)
	}
	if p.gateway, err = NewIdentity(gateway); err != nil {
		tb.Fatal(err)
	}
	p.toDevice = NewRemote(p.device.Public)
	p.toGateway = NewRemote(p.gateway.Public)
	if p.secret, err = p.gateway.Shared(p.toDevice); err != nil {
		tb.Fatal(err)
	}
	return p
}

// initiate returns a new initiation of the device, with mac1.
func (p *pair) initiate(tb testing.TB) (m [InitiationSize]byte, out Outgoing) {
	tb.Helper()
	m, err := p.device.Initiate(&out, p.toGateway, &p.secret, deviceIndex, Timestamp{0x40, 1})
	if err != nil {
		tb.Fatal(err)
	}
	p.toGateway.PutMAC1(m[:])
	return m, out
}

// authenticate does both steps by which the gateway authenticates an initiation.
func (p *pair) authenticate(initiation []byte) (*Incoming, error) {
	in, err := p.gateway.OpenInitiation(initiation)
	if err != nil {
		return nil, err
	}
	_, err = in.OpenTimestamp(&p.secret)
	return in, err
}

// respond returns the gateway's response to an authentic initiation, with mac1, and the gateway's keys.
func (p *pair) respond(tb testing.TB, initiation []byte) ([ResponseSize]byte, Keys) {
	tb.Helper()
	in, err := p.authenticate(initiation)
	if err != nil {
		tb.Fatal(err)
	}
	m, keys, err := in.Respond(&p.psk, gatewayIndex)
	if err != nil {
		tb.Fatal(err)
	}
	p.toDevice.PutMAC1(m[:])
	return m, keys
}

// mirrored returns the keys as the other side must have them.
func mirrored(k Keys) Keys {
	return Keys{Send: k.Receive, Receive: k.Send, Local: k.Remote, Remote: k.Local}
}

func TestHandshakeAgrees(t *testing.T) {
	p := newPair(t)
	initiation, out := p.initiate(t)
	response, gateway := p.respond(t, initiation[:])
	device, err := p.device.Finish(out, &p.psk, response[:])
	if err != nil {
		t.Fatal(err)
	}
	if device != mirrored(gateway) {
		t.Errorf("the device has the keys %x, want %x", device, mirrored(gateway))
	}
	if device.Send == device.Receive {
		t.Error("both directions have the same key, want two keys")
	}
	if device.Local != deviceIndex || device.Remote != gatewayIndex {
		t.Errorf("the device has the indices %#x and %#x, want %#x and %#x", device.Local, device.Remote, deviceIndex, gatewayIndex)
	}
}

// A gateway that gets an opened initiation responds without the device's secret. Each response has keys of its own, so
// two gateways that answer one initiation never share a key.
func TestOpenedInitiationIsAnswered(t *testing.T) {
	p := newPair(t)
	initiation, out := p.initiate(t)
	in, err := p.authenticate(initiation[:])
	if err != nil {
		t.Fatal(err)
	}
	opened := in.Opened(initiation[:])
	var sendKeys [2]Key
	for i := range sendKeys {
		parsed := ParseOpened(p.device.Public, opened)
		if parsed.Timestamp != in.Timestamp {
			t.Errorf("ParseOpened has the timestamp %x, want %x", parsed.Timestamp, in.Timestamp)
		}
		response, gateway, err := parsed.Respond(&p.psk, gatewayIndex)
		if err != nil {
			t.Fatal(err)
		}
		if device, err := p.device.Finish(out, &p.psk, response[:]); err != nil || device != mirrored(gateway) {
			t.Errorf("Finish(response %d) = %x, %v; want %x", i, device, err, mirrored(gateway))
		}
		sendKeys[i] = gateway.Send
	}
	if sendKeys[0] == sendKeys[1] {
		t.Error("two responses to one initiation have the same key, want two keys")
	}
	for name, malformed := range map[string][]byte{
		"too short":    opened[:len(opened)-1],
		"too long":     append(bytes.Clone(opened), 0),
		"another type": append([]byte{TypeResponse}, opened[1:]...),
	} {
		if ParseOpened(p.device.Public, malformed) != nil {
			t.Errorf("ParseOpened accepts input that is %s, want nil", name)
		}
	}
}

func TestEveryBitOfAnInitiationCounts(t *testing.T) {
	p := newPair(t)
	m, _ := p.initiate(t)
	for i := 8; i < InitiationSize-2*MACSize; i++ { // type and index are not encrypted; only mac1 covers them
		changed := m
		changed[i] ^= 1 << (i % 8)
		if p.gateway.CheckMAC1(changed[:]) {
			t.Fatalf("CheckMAC1 accepts an initiation with byte %d changed", i)
		}
		if _, err := p.authenticate(changed[:]); !errors.Is(err, ErrForged) {
			t.Errorf("an initiation with byte %d changed gives %v, want ErrForged", i, err)
		}
	}
}

func TestEveryBitOfAResponseCounts(t *testing.T) {
	p := newPair(t)
	initiation, out := p.initiate(t)
	response, _ := p.respond(t, initiation[:])
	for i := 12; i < ResponseSize-2*MACSize; i++ { // type and indices are not encrypted; only mac1 covers them
		changed := response
		changed[i] ^= 1 << (i % 8)
		if _, err := p.device.Finish(out, &p.psk, changed[:]); !errors.Is(err, ErrForged) {
			t.Errorf("Finish with byte %d changed = %v, want ErrForged", i, err)
		}
	}
	if _, err := p.device.Finish(out, new(randomKey()), response[:]); !errors.Is(err, ErrForged) {
		t.Errorf("Finish with another preshared key = %v, want ErrForged", err)
	}
	if _, err := p.device.Finish(out, &p.psk, response[:]); err != nil {
		t.Errorf("Finish with the true response, after the forged responses = %v, want nil", err)
	}
}

// Anyone who knows the gateway's public key can name any device in an initiation. Only the timestamp authenticates it.
func TestAnotherDeviceCannotPoseAsThisOne(t *testing.T) {
	p := newPair(t)
	m, err := p.device.Initiate(new(Outgoing), p.toGateway, &Secret{randomKey()}, deviceIndex, Timestamp{1})
	if err != nil {
		t.Fatal(err)
	}
	in, err := p.gateway.OpenInitiation(m[:])
	if err != nil {
		t.Fatal(err)
	}
	if in.Device != p.device.Public {
		t.Fatalf("the initiation names %x, want the device %x", in.Device, p.device.Public)
	}
	if _, err := in.OpenTimestamp(&p.secret); !errors.Is(err, ErrForged) {
		t.Errorf("OpenTimestamp = %v, want ErrForged", err)
	}
}

func TestPointsOfLowOrder(t *testing.T) {
	p := newPair(t)
	for _, point := range lowOrder() {
		if _, err := p.gateway.Shared(NewRemote(point)); !errors.Is(err, ErrLowOrder) {
			t.Errorf("Shared with the static key %x = %v, want ErrLowOrder", point, err)
		}
		initiation, out := p.initiate(t)
		copy(initiation[8:], point[:])
		if _, err := p.gateway.OpenInitiation(initiation[:]); !errors.Is(err, ErrLowOrder) {
			t.Errorf("OpenInitiation with the ephemeral key %x = %v, want ErrLowOrder", point, err)
		}
		var response [ResponseSize]byte
		copy(response[12:], point[:])
		if _, err := p.device.Finish(out, &p.psk, response[:]); !errors.Is(err, ErrLowOrder) {
			t.Errorf("Finish with the ephemeral key %x = %v, want ErrLowOrder", point, err)
		}
	}
}

func TestIdentityNeedsAKey(t *testing.T) {
	if _, err := NewIdentity(Key{}); err == nil {
		t.Error("NewIdentity accepts the zero key, want an error")
	}
}

func TestErase(t *testing.T) {
	p := newPair(t)
	_, out := p.initiate(t)
	out.Erase()
	if out != (Outgoing{Local: deviceIndex}) {
		t.Error("Outgoing.Erase leaves more than the index")
	}
	if p.secret.IsZero() {
		t.Fatal("Shared returns a zero secret")
	}
	p.secret.Erase()
	if !p.secret.IsZero() {
		t.Error("Secret.Erase leaves the secret")
	}
}

// FuzzHandshake checks that only the true initiation and the true response authenticate.
func FuzzHandshake(f *testing.F) {
	p := newPair(f)
	initiation, out := p.initiate(f)
	response, _ := p.respond(f, initiation[:])
	f.Add(initiation[:])
	f.Add(response[:])
	f.Add(bytes.Repeat([]byte{0xff}, InitiationSize))
	f.Fuzz(func(t *testing.T, m []byte) {
		switch len(m) {
		case InitiationSize:
			p.gateway.CheckMAC1(m)
			if _, err := p.authenticate(m); err == nil && !bytes.Equal(m[8:116], initiation[8:116]) {
				t.Error("a forged initiation authenticates")
			}
		case ResponseSize:
			p.device.CheckMAC1(m)
			if _, err := p.device.Finish(out, &p.psk, m); err == nil && !bytes.Equal(m[12:60], response[12:60]) {
				t.Error("a forged response authenticates")
			}
		}
	})
}

func BenchmarkRespond(b *testing.B) {
	p := newPair(b)
	initiation, _ := p.initiate(b)
	b.ReportAllocs()
	for b.Loop() {
		if !p.gateway.CheckMAC1(initiation[:]) {
			b.Fatal("CheckMAC1 refuses the initiation")
		}
		_, keys := p.respond(b, initiation[:])
		NewAEAD(&keys.Send)
		NewAEAD(&keys.Receive)
	}
}

func BenchmarkInitiate(b *testing.B) {
	p := newPair(b)
	b.ReportAllocs()
	for b.Loop() {
		p.initiate(b)
	}
}

func BenchmarkFinish(b *testing.B) {
	p := newPair(b)
	initiation, out := p.initiate(b)
	response, _ := p.respond(b, initiation[:])
	b.ReportAllocs()
	for b.Loop() {
		if _, err := p.device.Finish(out, &p.psk, response[:]); err != nil {
			b.Fatal(err)
		}
	}
}
