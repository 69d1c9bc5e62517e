package metrics

func (out sink) peers(all []Peer) {
	var (
		up      = out.gauge("peer_up", "1 if this gateway receives heartbeats from the other one.", "peer")
		losses  = out.counter("peer_losses_total", "Times that the other gateway died, stopped or was cut off.", "peer")
		relayed = out.gauge("peer_relayed", "1 if the connection runs through a third gateway.", "peer")
		rtt     = out.gauge("peer_round_trip_seconds", "Smoothed round-trip time of the mesh connection.", "peer")
		clock   = out.gauge("peer_clock_offset_seconds", "By how much the other gateway's clock is ahead.", "peer")

		lacks = out.gauge("replication_missing_cells", "Fields that the other gateway lacks by its last report, up to 10,000.", "peer")
		lag   = out.gauge("replication_lag_seconds", "How long the other gateway has lacked changes. Its report may take 8 s.", "peer")

		direct   = out.gauge("trunk_direct", "1 if packets for the other gateway travel by WireGuard, 0 if by the mesh fallback.", "peer")
		received = out.counter("trunk_received_bytes_total", "Packets of devices that came from the other gateway.", "peer")
		sent     = out.counter("trunk_sent_bytes_total", "Packets of devices that went to the other gateway.", "peer")
		fallback = out.counter("trunk_detour_bytes_total", "Bytes sent to the other gateway by the mesh fallback.", "peer")
		dropped  = out.counter("trunk_dropped_packets_total", "Packets for the other gateway that were dropped.", "peer")
	)
	for _, p := range all {
		up(bit(p.Up), p.Name)
		losses(float64(p.Losses), p.Name)
		lacks(float64(p.Lacks), p.Name)
		lag(p.Lag.Seconds(), p.Name)
		received(float64(p.Trunk.RxBytes), p.Name)
		sent(float64(p.Trunk.TxBytes), p.Name)
		fallback(float64(p.Trunk.FallbackBytes), p.Name)
		dropped(float64(p.Trunk.Dropped), p.Name)
		if !p.Up { // do not export stale measurements
			continue
		}
		relayed(bit(p.Relayed), p.Name)
		if p.RTT > 0 {
			rtt(p.RTT.Seconds(), p.Name)
		}
		if p.ClockKnown {
			clock(p.ClockOffset.Seconds(), p.Name)
		}
		if p.Trunk.Up {
			direct(bit(p.Trunk.Direct), p.Name)
		}
	}
}
