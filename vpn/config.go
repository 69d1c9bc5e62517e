package vpn

import (
	"log/slog"
	"net/netip"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/tun"
)

const defaultMTU = 1420

// Config is what New needs. Bind and TUN belong to the Gateway from then on, also when New fails.
type Config struct {
	PrivateKey    Key               // the cluster's first WireGuard key
	ClusterKeys   []ClusterKey      // unless nil, these instead; see SetClusterKeys
	GatewayKey    Key               // this gateway's own private key, for pinholes and trunks; zero: there are none
	Port          uint16            // UDP; 0: any
	Bind          conn.Bind         // nil: the fastest of this system
	TUN           wgtun.Device      // where the packets of devices go, and packets for devices come from
	MTU           int               // inside the tunnel, in bytes; 0: 1420
	Portable      bool              // use no batching of Linux, for comparison
	Lookup        LookupFunc        // required
	Steer         SteerFunc         // nil: every initiation is answered here
	Stale         StaleFunc         // nil: none
	Notify        func(Event)       // nil: none. Must not block, may call the Gateway but not Close; called from several goroutines
	Pinhole       PinholeFunc       // nil: none
	StrayPinholes StrayPinholesFunc // nil: none
	Forward       ForwardFunc       // nil: packets for transferred devices are dropped
	Unknown       UnknownFunc       // nil: messages under unknown receiver indices are dropped
	Now           func() time.Time  // wall clock for TAI64N, events and sessions; nil: time.Now
	Log           *slog.Logger      // nil: discarded

	// StrayResponse receives the source of a response to no initiation of this gateway, at a limited rate. It may be
	// forged. The function must not block; nil: none.
	StrayResponse func(from netip.AddrPort)
	// Virtual reports whether an address of this host is one that the kernel never chooses as a source. Messages go on
	// leaving from it when a device is silent. It must not block; nil: there is none.
	Virtual func(netip.Addr) bool
	// Wanted receives the destination of a packet that is dropped for lack of a session, and reports whether the device is
	// about to be called: then the sender gets no error. The packet path calls it, so it must not block; nil: none is.
	Wanted func(netip.Addr) bool

	// Control receives what devices send to ControlAddrs, whatever the filter says. The engine drops every packet of a
	// device, a trunk or the TUN that has one of these addresses as its source. nil and zero: there are none.
	Control      ControlFunc
	ControlAddrs [2]netip.Addr
}

// ControlFunc is a [QueryFunc] for device k. The packet may have any source but ControlAddrs. A later answer goes
// through [Gateway.Deliver].
type ControlFunc func(k Key, answer, packet []byte) []byte

// Key is an X25519 key, or a preshared key.
type Key = [32]byte

// Device is an enrolled device as the cluster knows it.
type Device struct {
	Key          Key
	PresharedKey Key            // zero: none
	Addresses    []netip.Prefix // its allowed IPs
	Mappings     []Mapping      // of some of these to other addresses behind it; no two of their prefixes overlap
	Received     Timestamp      // latest TAI64N received from it by any gateway
	Sent         Timestamp      // latest TAI64N sent to it by any gateway
	ClockReset   uint64         // grows with each reset of its clock, which voids what was received before; 0: none
	Keepalive    time.Duration  // of silence, after which it is sent a persistent keepalive; 0: never
	MTU          int            // of its interface, in bytes; 0: as Config.MTU
}

// Mapping lets the hosts behind a device have other addresses than the cluster sees.
type Mapping = tun.Mapping

// LookupFunc finds an enrolled, enabled device. Handshake workers call it concurrently, Refresh calls it in the caller's
// goroutine. It may read a disk: no lock is held, and the packet path does not wait for it. The Device's slices must not
// be changed afterwards.
type LookupFunc func(Key) (Device, bool)

// SteerFunc decides which gateway answers an initiation of device k that came by that route. True: this one. False:
// the function has passed the initiation to another gateway, and nothing is answered here. The device is authenticated
// and its timestamp is later than any that this gateway knows, but the address may be forged and other gateways may
// have received the same initiation. The 148 bytes are valid during the call. A handshake worker calls it, and other
// handshakes wait meanwhile.
type SteerFunc func(k Key, from Route, initiation []byte) bool

// StaleFunc is told of an authentic initiation that was refused for its timestamp, which is clock: a replay, or the
// device's clock went back. A handshake worker calls it, and other handshakes wait meanwhile.
type StaleFunc func(d Device, clock time.Time)

// ForwardFunc receives a packet for a device whose session was transferred, to pass it to the device's new gateway. It
// is called on the packet path: it must not block, and must copy what it keeps.
type ForwardFunc func(k Key, packet []byte)

// UnknownFunc receives a transport message under a receiver index that this gateway does not know, at a limited rate. It
// is called on the packet path: it must not block, and must copy what it keeps.
type UnknownFunc func(index uint32, from Route, message []byte)

// PinholeFunc receives the events of pinholes in their order, from one goroutine. It must not block, and may call the
// Gateway but not Close.
type PinholeFunc func(PinholeEvent)

// StrayPinholesFunc receives the sources of keepalives that spare peers seem to send to an earlier process, at most once a
// second and only in the first three minutes. They may be forged. It may call ResumePinhole.
type StrayPinholesFunc func(from []netip.AddrPort)
