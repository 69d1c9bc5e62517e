package network

import (
	"encoding/binary"
	"hash/fnv"
	"slices"

	"gatemesh/cluster"
)

// Fitness says how suitable a gateway is as an exit, for all networks.
type Fitness uint8

const (
	Unfit     Fitness = iota // carries no packets
	Reluctant                // keeps its flows; gets new ones only if no other gateway can take them
	Fit
)

// exitReport is the heartbeat payload of a gateway that offers networks. An empty report means that the gateway is not an exit.
//
//	fitness    1 byte
//	then for each network whose probe is not answered:
//	hash       4 bytes, of the network's name
//	reach      1 byte
type exitReport []byte

const reportEntry = 5 // bytes

func nameHash(name string) uint32 {
	h := fnv.New32a()
	h.Write([]byte(name))
	return h.Sum32()
}

// with appends the reachability of a network.
func (r exitReport) with(name string, is reachability) exitReport {
	if is == reached {
		return r
	}
	return append(binary.BigEndian.AppendUint32(r, nameHash(name)), byte(is))
}

// fitness returns Unfit for a malformed report.
func (r exitReport) fitness() Fitness {
	if len(r)%reportEntry != 1 || len(r) > 1+cluster.MaxNamedNetworks*reportEntry {
		return Unfit
	}
	return min(Fitness(r[0]), Fit)
}

func (r exitReport) reachability(name string) reachability {
	if r.fitness() == Unfit {
		return unreached
	}
	hash := nameHash(name)
	for entry := range slices.Chunk(r[1:], reportEntry) {
		if binary.BigEndian.Uint32(entry) == hash {
			return min(reachability(entry[4]), unreached)
		}
	}
	return reached
}
