package agent

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"io/fs"
	"net"
	"os"
	"path"
	"runtime"
	"slices"
	"strings"
)

// Machine identifies the hardware, to distinguish a device from copies of its disk image. Each value is a hash, or empty if
// unknown.
type Machine struct {
	UUID string   `json:"uuid,omitempty"` // of the firmware (SMBIOS); only root can read it
	MACs []string `json:"macs,omitempty"` // of the built-in network adapters
	ID   string   `json:"id,omitempty"`   // machine-id(5)
}

// ThisMachine identifies the machine that the program runs on, as far as the system allows.
func ThisMachine() Machine {
	if runtime.GOOS == "linux" {
		return readMachine(os.DirFS("/"))
	}
	var m Machine
	interfaces, _ := net.Interfaces() // on error, copies go undetected
	for _, i := range interfaces {
		const locallyAdministered = 0x02 // virtual adapters, and randomized addresses
		if len(i.HardwareAddr) == 6 && i.HardwareAddr[0]&locallyAdministered == 0 {
			m.MACs = append(m.MACs, hashIdentifier(i.HardwareAddr.String()))
		}
	}
	return m
}

// readMachine reads the machine's identifiers from a Linux root file system.
func readMachine(root fs.FS) Machine {
	read := func(name string) string {
		text, _ := fs.ReadFile(root, name) // a missing value is not compared
		return strings.TrimSpace(string(text))
	}
	m := Machine{UUID: hashIdentifier(read("sys/class/dmi/id/product_uuid")), ID: hashIdentifier(read("etc/machine-id"))}
	buses, _ := fs.Glob(root, "sys/class/net/*/device/subsystem") // virtual adapters have no device
	for _, bus := range buses {
		adapter := path.Dir(path.Dir(bus))
		target, _ := fs.ReadLink(root, bus)
		const permanent = "0" // NET_ADDR_PERM
		if mac := read(adapter + "/address"); mac != "" && path.Base(target) != "usb" && read(adapter+"/addr_assign_type") == permanent {
			m.MACs = append(m.MACs, hashIdentifier(mac))
		}
	}
	return m
}

// hashIdentifier hashes id to keep it out of the state file, as machine-id(5) recommends. It returns "" for "".
func hashIdentifier(id string) string {
	if id == "" {
		return ""
	}
	sum := sha256.Sum256([]byte("gatemesh machine\x00" + id))
	return hex.EncodeToString(sum[:12])
}

// differs reports whether now is a different machine from m. Equal UUIDs prove nothing, because some boards share one UUID. The
// machine-id is compared only if there are no hardware identifiers, because a read-only system generates a new one at each boot.
func (m Machine) differs(now Machine) bool {
	uuids, macs := m.UUID != "" && now.UUID != "", len(m.MACs) > 0 && len(now.MACs) > 0
	if !uuids && !macs {
		return m.ID != "" && now.ID != "" && m.ID != now.ID
	}
	return uuids && m.UUID != now.UUID || macs && !m.sharesMAC(now)
}

func (m Machine) sharesMAC(other Machine) bool {
	return slices.ContainsFunc(m.MACs, func(mac string) bool { return slices.Contains(other.MACs, mac) })
}

// maxMACs bounds the adapters that a Machine remembers.
const maxMACs = 32

// updated returns now, with missing values filled in from m, such as the MAC of an adapter that is switched off.
func (m Machine) updated(now Machine) Machine {
	macs := distinct(slices.Concat(now.MACs, m.MACs))
	return Machine{UUID: cmp.Or(now.UUID, m.UUID), MACs: macs[:min(len(macs), maxMACs)], ID: cmp.Or(now.ID, m.ID)}
}
