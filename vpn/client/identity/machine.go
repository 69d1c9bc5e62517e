// Package identity computes the key by which a cluster recognizes a machine that has lost its state: in the machine's
// TPM, or from the machine's identifiers. A machine has another key for each cluster.
//
// The derivations must never change. Otherwise every machine would become a new device.
package identity

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"

	"gatemesh/vpn/client/control"
)

// Machine is an identity that is derived from an identifier of a Linux machine.
type Machine struct {
	Root fs.FS // the root file system
}

// Sign returns the machine's identity for a cluster, with a signature of the digest.
func (m Machine) Sign(_ context.Context, cluster [8]byte, digest [32]byte) (*control.Identity, error) {
	id, err := identifier(m.Root)
	if err != nil {
		return nil, err
	} else if id == "" {
		return nil, errors.New("this machine has no TPM, serial number, MAC address or machine-id, which a stateless enrol key needs")
	}
	key := deriveKey(id, cluster)
	signature, err1 := ecdsa.SignASN1(rand.Reader, key, digest[:])
	public, err2 := key.PublicKey.Bytes()
	if err := errors.Join(err1, err2); err != nil {
		return nil, fmt.Errorf("sign with the machine's identity: %w", err)
	}
	return &control.Identity{Source: control.IdentityMachine, PublicKey: public, Signature: signature}, nil
}

// deriveKey derives the private key by rejection sampling (FIPS 186-5, A.2.2). One candidate in 2^32 is rejected.
func deriveKey(identifier string, cluster [8]byte) *ecdsa.PrivateKey {
	for attempt := 0; ; attempt++ {
		// the length is valid
		scalar, _ := hkdf.Key(sha256.New, []byte(identifier), cluster[:], fmt.Sprint("gatemesh identity v1 ", attempt),
			32)
		if key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), scalar); err == nil {
			return key
		}
	}
}

// identifier returns the first identifier that a machine has, or "". It prefers what the firmware provides, because
// network adapters appear in varying order during a boot. The machine-id comes last: a read-only image has the same
// machine-id on all machines, or a new one at each boot.
//
// The error says that the firmware's identifier exists but cannot be read, as without root. Taking the next identifier
// would make the machine another device.
func identifier(root fs.FS) (string, error) {
	var failure error
	read := func(name string) string {
		text, err := fs.ReadFile(root, name)
		if err != nil && !errors.Is(err, fs.ErrNotExist) && failure == nil {
			failure = fmt.Errorf("read the machine's identifier: %w; the client may need root", err)
		}
		return strings.Trim(string(text), " \n\x00")
	}
	if uuid := strings.ToLower(read("sys/class/dmi/id/product_uuid")); !isPlaceholder(uuid) {
		return "smbios\x00" + uuid + "\x00" + read("sys/class/dmi/id/board_serial"), failure
	}
	if serial := read("sys/firmware/devicetree/base/serial-number"); !isPlaceholder(serial) {
		return "devicetree\x00" + serial, failure
	}
	if adapters := Adapters(root); len(adapters) > 0 {
		return "mac\x00" + slices.MinFunc(adapters, compareAdapters).MAC, failure
	}
	if id := read("etc/machine-id"); id != "" && id != "uninitialized" {
		return "machine-id\x00" + id, failure
	}
	return "", failure
}

// isPlaceholder reports whether an identifier is missing, or is a value that firmware has before the manufacturer sets
// a real one. SMBIOS defines all zeros and all ones (DSP0134, section 7.2.1). Many boards have the other value, in
// either byte order.
func isPlaceholder(id string) bool {
	return strings.Trim(id, "0-") == "" || strings.Trim(id, "f-") == "" || strings.HasSuffix(id, "-0006-000700080009")
}

// Adapter is a built-in network adapter.
type Adapter struct {
	MAC      string // permanent
	Wireless bool
}

// compareAdapters puts wired adapters first, because the firmware can switch a wireless adapter off.
func compareAdapters(a, b Adapter) int {
	switch {
	case a.Wireless == b.Wireless:
		return strings.Compare(a.MAC, b.MAC)
	case a.Wireless:
		return 1
	}
	return -1
}

// Adapters lists the network adapters of a Linux machine that have their permanent address, except virtual and USB
// adapters.
func Adapters(root fs.FS) (all []Adapter) {
	read := func(name string) string {
		text, _ := fs.ReadFile(root, name) // the adapter may have gone
		return strings.TrimSpace(string(text))
	}
	buses, _ := fs.Glob(root, "sys/class/net/*/device/subsystem") // virtual adapters have no device
	for _, bus := range buses {
		adapter := path.Dir(path.Dir(bus))
		target, _ := fs.ReadLink(root, bus)
		const permanent = "0" // NET_ADDR_PERM
		mac := read(adapter + "/address")
		if mac != "" && path.Base(target) != "usb" && read(adapter+"/addr_assign_type") == permanent {
			all = append(all, Adapter{mac, strings.Contains(read(adapter+"/uevent"), "DEVTYPE=wlan")})
		}
	}
	return all
}
