package discovery

import (
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"time"

	"gatemesh/mesh"
)

// Timing of the election.
const (
	listenTime    = 2 * time.Second        // no cluster is created earlier
	foundingTime  = 300 * time.Millisecond // how long a founder announces its role before it creates the cluster
	candidateGone = 3 * time.Second        // a candidate that is silent for this long is gone
	founderGone   = 15 * time.Second       // longer, because a founder is busy creating the cluster
	maxCandidates = 64
)

// role is what a gateway announces about itself.
type role uint8

const (
	roleCandidate role = 1 // looks for a cluster
	roleFounder   role = 2 // is about to create the cluster
	roleMember    role = 3
)

// beacon is a gateway's announcement on the LAN. Only holders of the cluster key can create or verify a beacon. Beacons can be
// replayed, so they prove nothing about the sender. A replay causes a failed join, or makes a candidate look present until the
// others see that its count does not increase.
type beacon struct {
	role  role
	id    mesh.GatewayID
	boot  uint64 // boot number of the process
	count uint32 // increases with each beacon of the process
	// Members only: the first bytes of the cluster's ID, and its creation time in Unix seconds.
	cluster [8]byte
	created uint32
}

const (
	beaconVersion = 2
	beaconMACLen  = 16
	beaconLen     = 1 + 1 + 16 + 8 + 4 + 8 + 4 + beaconMACLen
)

var (
	errBeacon        = errors.New("malformed beacon")
	errForeignBeacon = errors.New("beacon with another cluster key")
)

// beaconKey derives the key that authenticates beacons.
func beaconKey(clusterKey [32]byte) []byte {
	key, err := hkdf.Key(sha256.New, clusterKey[:], nil, "gatemesh lan hint v1", sha256.Size)
	if err != nil {
		panic(err) // only fails for an invalid key length
	}
	return key
}

// seal encodes and authenticates h for a gateway that listens on port.
func (h beacon) seal(key []byte, port uint16) []byte {
	b := make([]byte, 0, beaconLen)
	b = append(b, beaconVersion, byte(h.role))
	b = append(b, h.id[:]...)
	b = binary.BigEndian.AppendUint64(b, h.boot)
	b = binary.BigEndian.AppendUint32(b, h.count)
	b = append(b, h.cluster[:]...)
	b = binary.BigEndian.AppendUint32(b, h.created)
	return append(b, beaconMAC(key, b, port)...)
}

func beaconMAC(key, b []byte, port uint16) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write(b)
	mac.Write(binary.BigEndian.AppendUint16(nil, port))
	return mac.Sum(nil)[:beaconMACLen]
}

// openBeacon verifies and decodes a beacon that was announced for port.
func openBeacon(key, b []byte, port uint16) (beacon, error) {
	if len(b) != beaconLen || b[0] != beaconVersion {
		return beacon{}, errBeacon
	}
	if !hmac.Equal(b[beaconLen-beaconMACLen:], beaconMAC(key, b[:beaconLen-beaconMACLen], port)) {
		return beacon{}, errForeignBeacon
	}
	return beacon{
		role: role(b[1]), id: beaconID(b),
		boot: binary.BigEndian.Uint64(b[18:]), count: binary.BigEndian.Uint32(b[26:]),
		cluster: [8]byte(b[30:38]), created: binary.BigEndian.Uint32(b[38:]),
	}, nil
}

// beaconID returns the sender ID in a beacon, which must have the right length.
func beaconID(b []byte) mesh.GatewayID { return mesh.GatewayID(b[2:18]) }

// election decides which of several gateways that start with the same cluster key creates the
// cluster: the one with the lowest ID.
//
//	candidate ── 1.7 s, no lower ID, no founder ─► founder ── 2.0 s ─► creates the cluster
//	   ▲                                              │
//	   └────────── a founder with a lower ID ─────────┘
//
// Times count from the start of this gateway.
type election struct {
	self          mesh.GatewayID
	foundingSince time.Duration // 0 if not a founder
	others        map[mesh.GatewayID]*candidate
}

type candidate struct {
	beacon beacon
	at     time.Duration // when its count last increased
}

// observe records the beacon of another candidate or founder.
func (e *election) observe(h beacon, now time.Duration) {
	if h.id == e.self || h.role != roleCandidate && h.role != roleFounder {
		return
	}
	s := e.others[h.id]
	switch {
	case s == nil && len(e.others) >= maxCandidates:
	case s == nil:
		if e.others == nil {
			e.others = map[mesh.GatewayID]*candidate{}
		}
		e.others[h.id] = &candidate{h, now}
	case s.beacon.boot != h.boot, h.count > s.beacon.count:
		s.beacon, s.at = h, now
	}
}

// decide returns the role of this gateway now, and whether it creates the cluster.
func (e *election) decide(now time.Duration) (as role, begin bool) {
	lower, founder := false, false
	for id, s := range e.others {
		timeout := candidateGone
		if s.beacon.role == roleFounder {
			timeout = founderGone
		}
		if now-s.at > timeout {
			delete(e.others, id)
			continue
		}
		isLower := id.Compare(e.self) < 0
		lower = lower || isLower
		if s.beacon.role == roleFounder && (isLower || e.foundingSince == 0) {
			founder = true
		}
	}
	switch {
	case founder, e.foundingSince == 0 && (lower || now < listenTime-foundingTime):
		e.foundingSince = 0
		return roleCandidate, false
	case e.foundingSince == 0:
		e.foundingSince = now
	}
	return roleFounder, now >= listenTime && now-e.foundingSince >= foundingTime
}
