package service

import (
	"fmt"
	"strings"

	"gatemesh/node/api"
	"gatemesh/vpn"
)

func trunkOf(s vpn.TrunkStats) api.Trunk {
	t := api.Trunk{State: api.TrunkNone, RxBytes: s.RxBytes, TxBytes: s.TxBytes, MeshBytes: s.DetourBytes, Dropped: s.Dropped}
	if s.Direct {
		t.State = api.TrunkDirect
	} else if s.Up {
		t.State = api.TrunkMesh
	}
	return t
}

// checkTrunks warns of gateways to which packets have taken the mesh, and still would.
func (s *Service) checkTrunks(r *Running) []api.Check {
	gateways, err := s.store.Gateways()
	if err != nil {
		return []api.Check{{Name: "trunks", Result: api.Fail, Text: err.Error()}}
	}
	var names []string
	for _, g := range gateways {
		if t := trunkOf(r.Engine.TrunkStats(g.Node)); t.State == api.TrunkMesh && t.MeshBytes > 0 {
			names = append(names, g.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []api.Check{{
		Name: "trunks", Result: api.Warn,
		Text: fmt.Sprintf("packets for %s take the mesh connection, which is slow: WireGuard gets no answer", strings.Join(names, ", ")),
		Hint: "let UDP pass to the port of --listen, at the mesh address or the --public address of either gateway",
	}}
}
