package cluster

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
)

// claimsNetworks reports whether an edit assigns networks that must be checked. Imported networks are not checked.
func (e DeviceEdit) claimsNetworks() bool {
	return e.New != nil && !e.imported && len(e.New.Networks) > 0 && (e.Old == nil || e.New.ChangesNetworks(e.Old))
}

// claiming calls write if CheckBranches accepts c. It serializes local claims, so that only one of two requests for a network
// succeeds.
func (s *Store) claiming(ctx context.Context, c Change, write func() error) error {
	if !slices.ContainsFunc(c.Devices, DeviceEdit.claimsNetworks) {
		return write()
	}
	select {
	case s.branches.writing <- struct{}{}:
		defer func() { <-s.branches.writing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	c.Networks.Force = true // the transaction checks that branches stay routed
	if err := s.CheckBranches(c.Devices, c.Settings, c.Networks); err != nil {
		return err
	}
	return write()
}

// CheckBranches reports whether Apply would reject the networks that edits assign to devices, after networks is applied; the
// error is a *BranchError or a *LimitError. Unless networks.Force is set, it returns a *NetworkError if a remaining branch would
// no longer be routed. It writes nothing.
func (s *Store) CheckBranches(edits []DeviceEdit, settings map[string][]byte, networks NetworkEdits) error {
	claiming := filter(edits, DeviceEdit.claimsNetworks)
	mustStay := len(networks.Put)+len(networks.Remove) > 0 && !networks.Force
	if len(claiming) == 0 && !mustStay {
		return nil
	}
	obstacles, err := s.branchObstacles(networks)
	if err != nil {
		return err
	}
	if prefix, err := ParsePool(string(settings[SettingPool])); err == nil {
		obstacles = append(obstacles, poolObstacles(Pool{Prefixes: []netip.Prefix{prefix}})...)
	}
	claims := s.branches.claimsAfter(edits)
	table := settleBranches(claims, obstacles)
	for _, e := range claiming {
		if n := len(e.New.Networks); n > MaxNetworks {
			return &LimitError{What: fmt.Sprintf("number of networks of device %q", e.New.Name), Got: n, Max: MaxNetworks}
		}
		for _, network := range e.New.Networks {
			if reason := unfitPrefix(network.Prefix); reason != "" { // settleBranches ignores host bits
				return &BranchError{e.New.Name, network.Prefix, reason}
			}
		}
		if unusable := table.byKey[e.New.Key].Unusable; len(unusable) > 0 {
			return unusable[0]
		}
	}
	if !mustStay {
		return nil
	}
	before, err1 := s.NetworksWithoutRoutes()
	obstaclesBefore, err2 := s.branchObstacles(NetworkEdits{})
	return cmp.Or(err1, err2, checkBranchesStay(settleBranches(claims, obstaclesBefore), before, obstacles))
}

// claimsAfter returns all claims as edits would leave them.
func (x *branchIndex) claimsAfter(edits []DeviceEdit) []branchClaim {
	x.mu.Lock()
	claims := maps.Clone(x.claims)
	x.mu.Unlock()
	for _, e := range edits {
		switch {
		case e.Old != nil && (e.New == nil || e.New.ChangesNetworks(e.Old)):
			delete(claims, e.Old.Key)
		case e.Old == nil && claims[e.New.Key].name == e.New.Name: // a retried request
			delete(claims, e.New.Key)
		}
	}
	all := slices.Collect(maps.Values(claims))
	for _, e := range filter(edits, DeviceEdit.claimsNetworks) {
		all = append(all, branchClaim{e.New.Key, e.New.Name, e.New.Networks, math.MaxUint64})
	}
	return all
}

// ImportedBranches returns the branches that the import would create in an empty cluster. If two devices claim the same prefix,
// the store may pick a different winner.
func (im *Import) ImportedBranches() []Branch {
	var claims []branchClaim
	for _, d := range im.Devices {
		if len(d.Networks) > 0 {
			claims = append(claims, branchClaim{key: d.Key, name: d.Name, networks: d.Networks})
		}
	}
	return settleBranches(claims, poolObstacles(im.Pool)).all
}
