package agent

import "gatemesh/vpn/vpntest"

func init() { peerAdded = vpntest.KeepFinalizersOut }

// Update changes the state, as the agent does.
func (s *Store) Update(change func(*State)) error { return s.update(change) }
