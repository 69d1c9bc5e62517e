package api

import (
	"slices"
	"time"
)

// These operations list and replace the secrets that gateways share. They never return a secret.
var (
	// ShowKeyRing returns the valid keys and the progress of their rotation.
	ShowKeyRing = op[None, KeyRing]("GET /v1/keys", viewers, "List the cluster's keys, without secrets")
	// RotateKey replaces the keys of a kind.
	RotateKey = op[Rotation, KeyRing]("POST /v1/keys/{ref}/rotate", admins, "Replace a key")
	// RetireKey retires the old WireGuard key with the given ID, or all old ones for KeyWireGuard, and returns the retired keys.
	RetireKey = op[Retirement, []Key]("POST /v1/keys/{ref}/retire", admins, "Retire an old WireGuard key")
)

// Kinds of keys.
const (
	KeyGossip    = "gossip"    // encrypts gossip
	KeyCluster   = "cluster"   // authenticates gateways that join
	KeyWireGuard = "wireguard" // for handshakes with devices, whose configurations have the public key
)

// States of a key.
const (
	KeyNew   = "new"    // being installed at all gateways
	KeyInUse = "in use" // used by this gateway
	KeyOld   = "old"    // still accepted
)

// KeyRing is all valid keys, newest first.
type KeyRing struct {
	Gateway string      `json:"gateway"` // name of the responding gateway
	Keys    []Key       `json:"keys"`
	Status  []KeyStatus `json:"status"` // one per kind in Keys

	// WireGuard lists the WireGuard keys separately, because their rotation waits for devices, not for gateways.
	WireGuard []Key `json:"wireguard"`
}

// Key is one key without its secret.
type Key struct {
	Kind    string     `json:"kind"`
	ID      string     `json:"id"`
	State   string     `json:"state"` // KeyNew, KeyInUse or KeyOld
	Made    *time.Time `json:"made"`  // nil: created with the cluster
	By      string     `json:"by"`    // name of the gateway that made it; "" if Made is nil
	Held    int        `json:"held"`  // number of gateways that accept it
	Used    int        `json:"used"`  // number of gateways that use it
	Of      int        `json:"of"`    // number of members
	Urgent  bool       `json:"urgent"`
	Skipped []string   `json:"skipped"` // names of gateways that the rotation does not wait for

	// The remaining fields are set only for WireGuard keys, for which Held, Used and Of are 0.
	PublicKey string   `json:"public_key,omitempty"`
	Exposed   bool     `json:"exposed,omitempty"` // an evicted gateway may know it
	Devices   []string `json:"devices,omitempty"` // for an old key: devices that use it, or may still load a configuration with it
}

// DevicesOf returns the names of the devices that need any of the keys, sorted.
func DevicesOf(keys []Key) []string {
	names := []string{}
	for _, k := range keys {
		names = append(names, k.Devices...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// KeyStatus is the progress of the rotation of one kind.
type KeyStatus struct {
	Kind       string    `json:"kind"`
	Rotating   bool      `json:"rotating"`    // more than one key is valid
	WaitingFor []KeyWait `json:"waiting_for"` // gateways that still need the oldest key
}

// KeyWait is a gateway that does not use a newer key yet.
type KeyWait struct {
	Name   string `json:"name"`
	ID     string `json:"id"`
	Online bool   `json:"online"` // it is connected
}

// Rotation are the options of a rotation.
type Rotation struct {
	// Skip names gateways, by name or ID, that the rotation does not wait for. If a rotation is in progress, it continues
	// without them and no new key is generated.
	Skip []string `json:"skip,omitempty" flag:"force GATEWAY" help:"do not wait for this gateway; may be repeated" repeat:"true"`
}

// Retirement are the options of RetireKey.
type Retirement struct {
	Force bool `json:"force,omitempty" flag:"force" help:"retire the key even if that locks devices out"` // even if devices need the key or gateways are offline
}
