package peers

import (
	"strconv"
	"time"
)

// Load is a gateway's role and load. It travels both in the heartbeats and, except for Arriving, in the gateway's
// gossip tags. It only ranks the gateways that accept devices.
type Load struct {
	Sessions int  `cbor:"1,keyasint"`            // number of confirmed sessions
	Capacity int  `cbor:"2,keyasint"`            // maximum number of sessions
	Standby  bool `cbor:"8,keyasint,omitempty"`  // it takes devices only while no active gateway has room
	Arriving int  `cbor:"11,keyasint,omitempty"` // number of handshakes in progress

	// Version counts how often the process has changed Sessions, Capacity or Standby, so that a late message can be
	// recognised without a clock. 0 means that the load is unknown.
	Version uint64 `cbor:"26,keyasint,omitempty"`

	At time.Time `cbor:"-"` // when the load was last known to hold, on the receiver's clock
}

// MaxLoad bounds the counts of a Load.
const MaxLoad = 1 << 30

func (l Load) valid() bool {
	return min(l.Sessions, l.Capacity, l.Arriving) >= 0 && max(l.Sessions, l.Capacity, l.Arriving) <= MaxLoad
}

// Following returns l with its Version, given the previous load of the same process.
func (l Load) Following(previous Load) Load {
	l.Version = previous.Version
	if l.Version == 0 || l.Sessions != previous.Sessions ||
		l.Capacity != previous.Capacity || l.Standby != previous.Standby {
		l.Version++
	}
	return l
}

// The names of the gossip tags, and the values of tagRole.
const (
	tagRole     = "role"
	tagSessions = "sessions"
	tagCapacity = "capacity"
	tagVersion  = "version"

	roleActive  = "active"
	roleStandby = "standby"
)

// Tags returns the argument for [mesh.Mesh.SetTags].
func (l Load) Tags() map[string]string {
	role := roleActive
	if l.Standby {
		role = roleStandby
	}
	return map[string]string{
		tagRole:     role,
		tagSessions: strconv.Itoa(l.Sessions),
		tagCapacity: strconv.Itoa(l.Capacity),
		tagVersion:  strconv.FormatUint(l.Version, 10),
	}
}

// loadOfTags is the inverse of [Load.Tags]. It returns the zero Load if a tag is missing, malformed or out of bounds.
func loadOfTags(tags map[string]string) Load {
	role := tags[tagRole]
	if role != roleActive && role != roleStandby {
		return Load{}
	}
	sessions, sessionsErr := strconv.Atoi(tags[tagSessions])
	capacity, capacityErr := strconv.Atoi(tags[tagCapacity])
	version, versionErr := strconv.ParseUint(tags[tagVersion], 10, 64)
	l := Load{Sessions: sessions, Capacity: capacity, Standby: role == roleStandby, Version: version}
	if sessionsErr != nil || capacityErr != nil || versionErr != nil || !l.valid() {
		return Load{}
	}
	return l
}
