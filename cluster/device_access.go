package cluster

import (
	"cmp"
	"net/netip"
	"strconv"
	"sync"
	"time"

	"gatemesh/cluster/crdt"
)

// maxCachedAccess bounds the accessCache. An entry takes some 250 bytes.
const maxCachedAccess = 1 << 15

// Access is what a handshake needs to know of a device. Its slices are shared: read only.
type Access struct {
	PresharedKey Key            // zero: none
	Addresses    []netip.Prefix // Device.Addresses, each as a prefix of full length
	Backups      []GatewayID    // the backup gateways of its client, or else of its last file
	Endpoint     netip.Addr     // of its last file; invalid: a host name, or not known
	Received     Received       // see SaveTimestamps; without a timestamp if there is none since the last reset
	Expires      time.Time      // zero: never
	Keepalive    uint16         // in seconds; 0: never
	MTU          uint16         // that its file names, or else SettingDeviceMTU; 0: neither does
	Enabled      bool
	HasClient    bool // see DeviceFile.Client
}

// Access returns what a handshake needs to know of a device, or an error that wraps ErrNotFound. Only the first call
// after a change of the device reads the database. A change shows here before subscribers or its writer learn of it.
func (s *Store) Access(key Key) (Access, error) {
	a, version, ok := s.access.get(key)
	if ok {
		return a, nil
	}
	err := s.View(func(txn snapshot) (err error) {
		a, err = readAccess(txn, key, s.deviceReader())
		return err
	})
	if err == nil {
		s.access.put(key, a, version)
	}
	return a, err
}

func readAccess(r snapshot, key Key, read deviceReader) (Access, error) {
	d, e, err := read(r, key)
	if err != nil {
		return Access{}, err
	}
	a := Access{PresharedKey: d.PresharedKey, Expires: d.Expires, Keepalive: d.Keepalive, Enabled: d.Enabled}
	a.Addresses = make([]netip.Prefix, len(d.Addresses))
	for i, addr := range d.Addresses {
		a.Addresses[i] = netip.PrefixFrom(addr, addr.BitLen())
	}
	f := fileOf(e)
	if at, err := netip.ParseAddrPort(f.Endpoint); err == nil {
		a.Endpoint = at.Addr()
	}
	a.HasClient = f.Client != nil
	if a.MTU, err = deviceMTU(r, f); err != nil {
		return a, err
	}
	for _, b := range f.Backups {
		a.Backups = append(a.Backups, b.Node)
	}
	a.Received, err = readTimestamp(r, key)
	return a, err
}

// deviceMTU returns [Access.MTU]. Files and settings are replicated unchecked, so it ignores a value that no device can have.
func deviceMTU(r reader, f DeviceFile) (uint16, error) {
	const least = 576 // RFC 791
	text, _, err := readSetting(r, SettingDeviceMTU)
	setting, _ := strconv.Atoi(string(text))
	if mtu := cmp.Or(f.MTU, setting); mtu >= least && mtu <= maxGatewayMTU {
		return uint16(mtu), err
	}
	return 0, err
}

// accessCache keeps the Access of devices that were asked for. When it is full, a new entry displaces a random one.
type accessCache struct {
	mu      sync.Mutex // guards the fields below and the entries
	entries map[Key]*Access
	version uint64 // grows with each change of a device
}

// get also returns the version for put.
func (c *accessCache) get(key Key) (a Access, version uint64, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e := c.entries[key]; e != nil {
		return *e, c.version, true
	}
	return a, c.version, false
}

// put keeps what was read after a get, unless a commit may have made it stale meanwhile.
func (c *accessCache) put(key Key, a Access, version uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if version != c.version {
		return
	}
	if c.entries == nil {
		c.entries = map[Key]*Access{}
	}
	if len(c.entries) >= maxCachedAccess {
		for other := range c.entries {
			delete(c.entries, other)
			break
		}
	}
	c.entries[key] = &a
}

func (c *accessCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.version++
	c.entries = nil
}

// note follows a committed write to the database; a nil value is a deletion. It ignores keys that readAccess does not read.
func (c *accessCache) note(at string, value []byte) {
	id := at[1:]
	switch at[0] {
	case atView, atTimestamp:
	case crdt.AtEntity, crdt.AtHeld:
		if ref(id) == settingRef(SettingDeviceMTU) {
			c.clear()
		}
		if !isDevice(ref(id)) {
			return
		}
		id = string(ref(id).ID())
	default:
		return
	}
	var key Key
	copy(key[:], id)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.version++
	if e := c.entries[key]; e != nil && at[0] == atTimestamp && value != nil { // each handshake saves one
		e.Received = e.Received.Max(decodeReceived(value))
		return
	}
	delete(c.entries, key)
}
