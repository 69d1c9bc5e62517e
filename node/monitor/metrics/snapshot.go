package metrics

import (
	"time"

	"gatemesh/node/api"
	"gatemesh/node/network/dns"
	"gatemesh/node/session"
	"gatemesh/vpn"
)

// Snapshot holds a gateway's metric values at one moment.
type Snapshot struct {
	Name, ID, Cluster, Site, Dataplane, Version string

	State     session.State
	Connected int // devices at this gateway
	Capacity  int
	Checks    []api.Check

	Dependent int // connected devices in the cluster that one gateway's failure would cut off

	Certificate time.Time         // expiry of the admin port's certificate; zero: the port is not open
	Logins      map[string]uint64 // by outcome
	Virtual     map[string]bool   // by virtual address: whether this gateway holds it

	Engine   vpn.Stats
	Sessions session.Counters
	DNS      dns.Counters
	Store    Store
	Alerts   Alerts
	Peers    []Peer // all other members, alive or not
	Networks []api.Network
	Devices  []Device // nil unless requested
}

// Alerts counts the cluster's firing alerts, and this gateway's delivery attempts.
type Alerts struct {
	Warning, Critical int
	Sent, Failed      uint64
}

// Store describes this gateway's replica of the store.
type Store struct {
	Devices, WireGuardKeys int
	Size, Commits          uint64
	HistorySize            int64
	ReadOnly               bool
	DiskFree, DiskSize     uint64 // of its volume, in bytes; DiskSize 0: unknown
}

// Peer is another gateway as this one sees it.
type Peer struct {
	Name    string // unique among peers
	Up      bool
	Relayed bool
	RTT     time.Duration // 0: unknown
	Losses  uint64

	ClockKnown  bool
	ClockOffset time.Duration // positive if the peer's clock is ahead

	Lacks int           // cells that this gateway has and the peer lacks
	Lag   time.Duration // how long the peer has lacked cells
	Trunk vpn.TrunkStats
}

// Device is a device that this gateway serves.
type Device struct {
	Name, Key string
	vpn.Session
}
