package metrics

import (
	"time"

	"gatemesh/node/api"
	"gatemesh/node/network/dns"
	"gatemesh/node/session"
	"gatemesh/vpn"
)

// Snapshot is what one gateway knows at one moment.
type Snapshot struct {
	Name, ID, Cluster, Site, Dataplane, Version string

	State     session.State
	Connected int // devices at this gateway
	Capacity  int
	Checks    []api.Check

	Dependent int // connected devices of the cluster that the death of one gateway would cut off

	Certificate time.Time         // when that of the admin port expires; zero: the port is not open
	Logins      map[string]uint64 // by outcome
	Virtual     map[string]bool   // whether it holds an address

	Engine   vpn.Stats
	Sessions session.Counters
	DNS      dns.Counters
	Store    Store
	Alerts   Alerts
	Peers    []Peer // all other members, alive or not
	Networks []api.Network
	Devices  []Device // nil unless asked for
}

// Alerts counts those that fire in the cluster, and this gateway's attempts to deliver a message.
type Alerts struct {
	Warning, Critical int
	Sent, Failed      uint64
}

// Store is this gateway's copy of the configuration.
type Store struct {
	Devices, WireGuardKeys int
	Size, Commits          uint64
	HistorySize            int64
	ReadOnly               bool
	DiskFree, DiskSize     uint64 // of its volume, in bytes; DiskSize 0: unknown
}

// Peer is another gateway as this one sees it.
type Peer struct {
	Name    string // no other Peer has it
	Up      bool
	Relayed bool
	RTT     time.Duration // 0: unknown
	Losses  uint64

	ClockKnown  bool
	ClockOffset time.Duration // by which it is ahead

	Lacks int           // cells that this gateway has
	Lag   time.Duration // for which it has lacked some
	Trunk vpn.TrunkStats
}

// Device is one that this gateway serves.
type Device struct {
	Name, Key string
	vpn.Session
}
