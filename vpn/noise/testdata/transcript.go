// This program lets two wireguard-go devices shake hands, and prints all keys and messages. It uses no code of gatemesh.
// Each run draws new keys.
//
//	go run testdata/transcript.go > testdata/transcript.txt
package main

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"log"
	"reflect"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/tun/tuntest"
)

// side is one of the two devices.
type side struct {
	*device.Device
	peer *device.Peer            // the other side
	macs *device.CookieGenerator // for messages to the other side
}

func main() {
	fmt.Println("# A handshake between two devices of wireguard-go, printed by transcript.go. The keys protect nothing.")
	initiator := newSide("initiator-static")
	responder := newSide("responder-static")
	psk := randomKey("preshared")
	initiator.addPeer(responder, psk)
	responder.addPeer(initiator, psk)

	initiation := must(initiator.CreateMessageInitiation(initiator.peer))
	show("initiator-ephemeral", field(initiator.peer, "handshake", "localEphemeral"))
	initiationBytes := initiator.encode(initiation)
	show("initiation", initiationBytes)
	if responder.ConsumeMessageInitiation(initiation) == nil {
		log.Fatal("the responder refuses the initiation")
	}
	show("timestamp", field(responder.peer, "handshake", "lastTimestamp"))

	// A responder under load sends a cookie reply instead, and the initiator repeats the initiation with mac2.
	var checker device.CookieChecker
	checker.Init(responder.public())
	reply := must(checker.CreateReply(initiationBytes, initiation.Sender, []byte("source address")))
	show("cookie-reply", must(binary.Append(nil, binary.LittleEndian, reply)))
	if !initiator.macs.ConsumeReply(reply) {
		log.Fatal("the initiator refuses the cookie reply")
	}
	show("initiation-with-mac2", initiator.encode(initiation))

	response := must(responder.CreateMessageResponse(responder.peer))
	show("responder-ephemeral", field(responder.peer, "handshake", "localEphemeral"))
	show("response", responder.encode(response))
	if initiator.ConsumeMessageResponse(response) == nil {
		log.Fatal("the initiator refuses the response")
	}

	if err := initiator.peer.BeginSymmetricSession(); err != nil {
		log.Fatal(err)
	}
	show("initiator-send", field(initiator.peer, "keypairs", "current", "send", "key"))
	show("initiator-receive", field(initiator.peer, "keypairs", "current", "receive", "key"))
}

// newSide returns a device with a random private key, and prints the key under the given name. The device opens no port.
func newSide(name string) *side {
	tun := tuntest.NewChannelTUN().TUN()
	<-tun.Events() // without this event, the device stays down
	s := &side{Device: device.NewDevice(tun, conn.NewStdNetBind(), device.NewLogger(device.LogLevelSilent, ""))}
	if err := s.SetPrivateKey(randomKey(name)); err != nil {
		log.Fatal(err)
	}
	return s
}

func (s *side) public() device.NoisePublicKey {
	return device.NoisePublicKey(field(s.Device, "staticIdentity", "publicKey"))
}

func (s *side) addPeer(other *side, psk [32]byte) {
	if err := s.IpcSet(fmt.Sprintf("public_key=%x\npreshared_key=%x\n", other.public(), psk)); err != nil {
		log.Fatal(err)
	}
	s.peer = s.LookupPeer(other.public())
	s.peer.Start()
	s.macs = new(device.CookieGenerator)
	s.macs.Init(other.public())
}

// encode returns an initiation or a response as s sends it.
func (s *side) encode(message any) []byte {
	b := must(binary.Append(nil, binary.LittleEndian, message))
	s.macs.AddMacs(b)
	return b
}

// field returns the unexported byte array that the names lead to.
func field(of any, names ...string) []byte {
	v := reflect.ValueOf(of)
	for _, name := range names {
		for v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
			v = v.Elem()
		}
		v = v.FieldByName(name)
	}
	return v.Bytes()
}

func randomKey(name string) (key [32]byte) {
	rand.Read(key[:])
	show(name, key[:])
	return key
}

func show(name string, value []byte) { fmt.Printf("%s %x\n", name, value) }

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
